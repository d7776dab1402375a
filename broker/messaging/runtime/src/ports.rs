//! The broker's listening ports. They are bound before the logs are recovered, and start listening
//! once the broker is ready.

use super::contract::CoreId;
use super::error::StartError;
use super::listen::{self, BinaryProtocolListener, PortSettingAndFlagNames};
use socket2::Socket;
use std::net::IpAddr;
use std::sync::Arc;
use vela_config::endpoints::{HTTP, HTTPS, Listeners, PULSAR, PULSAR_TLS, url};
use vela_config::{CorePorts, Settings};
use vela_engine::ServiceAddress;
use vela_http::{BrokerLookupInfo, WebServiceListener};
use vela_security::handshakes::TlsHandshakeThreads;
use vela_security::tls::ServerTlsContext;

const BINARY: PortSettingAndFlagNames = ("brokerServicePort", "--port");
const WEB: PortSettingAndFlagNames = ("webServicePort", "--web-port");
const BINARY_TLS: PortSettingAndFlagNames = ("brokerServicePortTls", "--port-tls");
const WEB_TLS: PortSettingAndFlagNames = ("webServicePortTls", "--web-port-tls");
const CORE: PortSettingAndFlagNames = ("corePorts", "--core-ports");
const OTHER: PortSettingAndFlagNames = ("bindAddresses", "--bind-addresses");

/// The ports that are bound but not yet listening.
pub(super) struct BoundListenSockets {
    ports: Vec<BoundListenSocket>,
    listeners: Listeners,
    advertised: Option<String>,
    /// The certificates, if any port has TLS.
    pub(super) tls: Option<Arc<ServerTlsContext>>,
}

struct BoundListenSocket {
    socket: Socket,
    ip: IpAddr,
    number: u16,
    scheme: &'static str,
    setting: PortSettingAndFlagNames,
    purpose: ListenerPurpose,
}

impl BoundListenSocket {
    fn is_local(&self) -> bool {
        self.ip.to_canonical().is_loopback()
    }
}

/// The clients that a port serves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ListenerPurpose {
    /// Clients of the internal listener, on the port that all cores share.
    Shared,
    /// Clients of the topics that this core owns.
    Core(CoreId),
    /// Clients of an advertised listener other than the internal one.
    Listener,
}

impl BoundListenSockets {
    /// Binds all ports, and reads the certificates.
    ///
    /// # Errors
    /// [`StartError`] if a port is taken or cannot be bound, or the settings contradict each other.
    pub(super) fn bind(settings: &Settings, ip: IpAddr, cores: u16) -> Result<Self, StartError> {
        let mut ports = Self {
            ports: Vec::new(),
            listeners: Listeners {
                endpoints: settings.advertised_listeners.0.clone(),
                internal: internal(settings).to_owned(),
                ports: Vec::new(),
            },
            advertised: settings.advertised_address.clone(),
            tls: None,
        };
        for (number, scheme, setting) in main_ports(settings)? {
            ports.add((ip, number), scheme, setting, ListenerPurpose::Shared)?;
        }
        if let CorePorts::From(first) = settings.core_ports {
            for core in 0..cores {
                let number = match first {
                    0 => 0,
                    first => first
                        .checked_add(core)
                        .ok_or(StartError::CorePorts { first, cores })?,
                };
                ports.add((ip, number), PULSAR, CORE, ListenerPurpose::Core(core))?;
            }
        }
        for endpoint in &settings.bind_addresses.0 {
            let listener = endpoint.listener.clone();
            if ports.listeners.find(&listener, 0).is_err() {
                let endpoint = endpoint.to_string();
                return Err(StartError::Listener { endpoint, listener });
            }
            let purpose = match listener == ports.listeners.internal {
                true => ListenerPurpose::Shared,
                false => ListenerPurpose::Listener,
            };
            let at = (listen::address(&endpoint.host)?, endpoint.port);
            let number = ports.add(at, endpoint.scheme, OTHER, purpose)?;
            ports.listeners.ports.push((number, listener));
        }
        if ports
            .ports
            .iter()
            .any(|port| matches!(port.scheme, PULSAR_TLS | HTTPS))
        {
            ports.tls = Some(Arc::new(
                ServerTlsContext::load(settings).map_err(StartError::Tls)?,
            ));
        }
        match ports.contradiction(settings) {
            Some(text) => Err(StartError::Ports(text)),
            None => Ok(ports),
        }
    }

    fn add(
        &mut self,
        (ip, number): (IpAddr, u16),
        scheme: &'static str,
        setting: PortSettingAndFlagNames,
        purpose: ListenerPurpose,
    ) -> Result<u16, StartError> {
        let (socket, number) = listen::bind(ip, number, setting)?;
        self.ports.push(BoundListenSocket {
            socket,
            ip,
            number,
            scheme,
            setting,
            purpose,
        });
        Ok(number)
    }

    fn contradiction(&self, settings: &Settings) -> Option<&'static str> {
        if self.shared(PULSAR).or(self.shared(PULSAR_TLS)).is_none() {
            Some("brokerServicePort and brokerServicePortTls are both off: set one of them")
        } else if self.shared(HTTP).or(self.shared(HTTPS)).is_none() {
            Some("webServicePort and webServicePortTls are both off: set one of them")
        } else if settings.broker_service_port.is_none() && settings.core_ports != CorePorts::Off {
            Some(
                "brokerServicePort is off, but corePorts would open ports without TLS: turn corePorts off",
            )
        } else {
            None
        }
    }

    /// Returns whether only this machine can connect.
    pub(super) fn is_local(&self) -> bool {
        self.ports.iter().all(BoundListenSocket::is_local)
    }

    /// Returns whether only this machine can connect to the HTTP server.
    pub(super) fn is_web_local(&self) -> bool {
        let mut ports = self.ports.iter();
        ports.all(|port| port.is_local() || !matches!(port.scheme, HTTP | HTTPS))
    }

    fn shared(&self, scheme: &str) -> Option<&BoundListenSocket> {
        let mut ports = self.ports.iter();
        ports.find(|port| port.scheme == scheme && port.purpose == ListenerPurpose::Shared)
    }

    /// Returns the addresses that lookups report: one set for the binary protocol and one for HTTP.
    pub(super) fn lookups(
        &self,
        routing: &Arc<vela_engine::ShardToCoreMap>,
    ) -> (ServiceAddress, BrokerLookupInfo) {
        let number = |scheme| self.shared(scheme).map_or(0, |port| port.number);
        let of_cores = self
            .ports
            .iter()
            .filter(|port| matches!(port.purpose, ListenerPurpose::Core(_)));
        let service = ServiceAddress {
            advertised: self.advertised.clone(),
            port: number(PULSAR),
            port_tls: number(PULSAR_TLS),
            core_ports: of_cores.map(|port| port.number).collect(),
            listeners: Arc::new(self.listeners.clone()),
        };
        let topology = BrokerLookupInfo {
            routing: Arc::clone(routing),
            advertised: self.advertised.clone(),
            port: service.port,
            port_tls: service.port_tls,
            web_port: number(HTTP),
            web_port_tls: number(HTTPS),
            core_ports: service.core_ports.clone(),
            listeners: Arc::clone(&service.listeners),
        };
        (service, topology)
    }

    /// Starts listening on all ports. Returns the binary protocol listeners and the HTTP listeners.
    pub(super) fn open(
        self,
        handshakes: Option<&TlsHandshakeThreads>,
        budget: &vela_system::sockets::SocketBufferBudget,
    ) -> Result<(Vec<BinaryProtocolListener>, Vec<WebServiceListener>), StartError> {
        let (mut listeners, mut web) = (Vec::new(), Vec::new());
        for port in self.ports {
            let listener = listen::open(port.socket, port.ip, port.number, port.setting, budget)?;
            if matches!(port.scheme, HTTP | HTTPS) {
                let tls = handshakes
                    .filter(|_| port.scheme == HTTPS)
                    .map(|threads| Arc::clone(&threads.handshaker));
                web.push(WebServiceListener { listener, tls });
            } else {
                let core = match port.purpose {
                    ListenerPurpose::Core(core) => Some(core),
                    ListenerPurpose::Shared | ListenerPurpose::Listener => None,
                };
                let tls = port.scheme == PULSAR_TLS;
                listeners.push(BinaryProtocolListener {
                    socket: listener,
                    core,
                    tls,
                });
            }
        }
        Ok((listeners, web))
    }

    /// Returns the URL of each served scheme, separated by spaces, with the non-TLS URLs first.
    pub(super) fn addresses(&self) -> String {
        let urls = [PULSAR, HTTP, PULSAR_TLS, HTTPS]
            .into_iter()
            .filter_map(|scheme| {
                let port = self.shared(scheme)?;
                let host = match &self.advertised {
                    Some(host) => host.clone(),
                    None if port.ip.is_unspecified() => "localhost".to_owned(),
                    None => port.ip.to_canonical().to_string(),
                };
                url(scheme, &host, port.number)
            });
        urls.collect::<Vec<_>>().join(" ")
    }
}

/// Returns the enabled binary and web ports, with and without TLS. Fails if two have the same
/// number.
fn main_ports(
    settings: &Settings,
) -> Result<Vec<(u16, &'static str, PortSettingAndFlagNames)>, StartError> {
    let mut ports: Vec<(u16, &str, PortSettingAndFlagNames)> = Vec::new();
    for (port, scheme, second) in [
        (settings.broker_service_port, PULSAR, BINARY),
        (settings.web_service_port, HTTP, WEB),
        (settings.broker_service_port_tls, PULSAR_TLS, BINARY_TLS),
        (settings.web_service_port_tls, HTTPS, WEB_TLS),
    ] {
        let Some(port) = port else { continue };
        if let Some(&(_, _, first)) = ports.iter().find(|other| port != 0 && other.0 == port) {
            return Err(StartError::SamePort {
                port,
                first,
                second,
            });
        }
        ports.push((port, scheme, second));
    }
    Ok(ports)
}

/// Returns the name of the internal listener, which serves clients that specify no listener.
fn internal(settings: &Settings) -> &str {
    let first = settings.advertised_listeners.0.first();
    match &settings.internal_listener_name {
        Some(name) => name,
        None => first.map_or("internal", |first| &first.listener),
    }
}
