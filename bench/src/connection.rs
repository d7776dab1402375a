//! A blocking connection to the broker: address resolution, the handshake, and the requests that
//! set up a benchmark run.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use bytes::BytesMut;
use vela_codec::{decode_command, encode};
use vela_proto::base_command::Type;
use vela_proto::command_lookup_topic_response::LookupType;
use vela_proto::command_subscribe::{InitialPosition, SubType};
use vela_proto::{
    BaseCommand, CommandConnect, CommandLookupTopic, CommandProducer, CommandSubscribe,
    FeatureFlags,
};

use crate::credentials;
use crate::error::{BenchError, BenchErrorContext as _, Result, fail};
use crate::transport::OptionalTlsSession;
use crate::wire::{FrameInputBuffer, RawFrame};

const TLS_SCHEME: &str = "pulsar+ssl://";
/// The Pulsar protocol version sent in CONNECT.
const PROTOCOL_VERSION: i32 = 21;
/// Timeout for the response to a request.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of redirects that a lookup follows.
const MAX_REDIRECTS: usize = 20;

/// The resolved address of a broker.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ResolvedBrokerAddress {
    pub(crate) socket: SocketAddr,
    /// With TLS, the host name that the broker's certificate must match.
    pub(crate) tls_host: Option<String>,
    /// `host:port` of the broker behind the proxy, if the lookup response requires connecting
    /// through a proxy.
    pub(crate) behind_proxy: Option<String>,
}

impl ResolvedBrokerAddress {
    /// Resolves a URL such as `pulsar://localhost:6650`.
    pub(crate) fn resolve(url: &str) -> Result<Self> {
        let Some(host) = host_of(url) else {
            return fail(format!(
                "'{url}' is not a URL of the form pulsar://HOST:PORT or pulsar+ssl://HOST:PORT"
            ));
        };
        let socket = host
            .to_socket_addrs()
            .context(|| format!("cannot resolve the address of {url}"))?
            .next()
            .ok_or_else(|| BenchError(format!("the host of {url} has no address")))?;
        let tls_host = host
            .rsplit_once(':')
            .filter(|_| url.starts_with(TLS_SCHEME));
        Ok(Self {
            socket,
            tls_host: tls_host.map(|(name, _)| name.trim_matches(['[', ']']).to_owned()),
            behind_proxy: None,
        })
    }
}

/// Returns the `host:port` part of a URL such as `pulsar://localhost:6650`.
pub(crate) fn host_of(url: &str) -> Option<&str> {
    let host = url
        .strip_prefix("pulsar://")
        .or(url.strip_prefix(TLS_SCHEME))?
        .trim_end_matches('/');
    let (name, port) = host.rsplit_once(':')?;
    (!name.is_empty() && port.parse::<u16>().is_ok()).then_some(host)
}

/// A blocking connection to a broker.
#[derive(Debug)]
pub(crate) struct BlockingConnection {
    pub(crate) stream: TcpStream,
    pub(crate) transport: OptionalTlsSession,
    pub(crate) input: FrameInputBuffer,
    next_request: u64,
}

impl BlockingConnection {
    /// Opens the socket without sending CONNECT. `input` is the read size in bytes.
    pub(crate) fn dial(address: &ResolvedBrokerAddress, input: usize) -> Result<Self> {
        let mut stream = TcpStream::connect(address.socket)
            .context(|| format!("cannot connect to {}", address.socket))?;
        stream
            .set_nodelay(true)
            .and_then(|()| stream.set_read_timeout(Some(REQUEST_TIMEOUT)))
            .context(|| format!("cannot set up the socket to {}", address.socket))?;
        let transport = match &address.tls_host {
            Some(host) => OptionalTlsSession::tls(&mut stream, host)?,
            None => OptionalTlsSession::default(),
        };
        Ok(Self {
            stream,
            transport,
            input: FrameInputBuffer::new(input),
            next_request: 1,
        })
    }

    /// Opens the socket and performs the CONNECT handshake.
    pub(crate) fn open(address: &ResolvedBrokerAddress, input: usize) -> Result<Self> {
        let mut connection = Self::dial(address, input)?;
        connection.send(&connect(address.behind_proxy.clone())?)?;
        connection.await_connected()?;
        Ok(connection)
    }

    /// Waits for the response to CONNECT.
    pub(crate) fn await_connected(&mut self) -> Result<()> {
        let answer = self.receive("CONNECT")?;
        match answer.connected {
            Some(_) => Ok(()),
            None => fail(format!("CONNECT was answered with {}", describe(&answer))),
        }
    }

    /// Looks up the address of the broker that serves `topic`, following redirects. `from` is this
    /// connection's address.
    pub(crate) fn lookup(
        &mut self,
        from: &ResolvedBrokerAddress,
        topic: &str,
    ) -> Result<ResolvedBrokerAddress> {
        let mut from = from.clone();
        let mut other: Option<Self> = None;
        let mut authoritative = false;
        for _ in 0..MAX_REDIRECTS {
            let connection = other.as_mut().unwrap_or(self);
            let request_id = connection.request_id();
            connection.send(&BaseCommand {
                r#type: Type::Lookup as i32,
                lookup_topic: Some(CommandLookupTopic {
                    topic: topic.into(),
                    request_id,
                    authoritative: Some(authoritative),
                    ..CommandLookupTopic::default()
                }),
                ..BaseCommand::default()
            })?;
            let answer = connection.receive("LOOKUP")?;
            let Some(found) = answer.lookup_topic_response else {
                return fail(format!(
                    "LOOKUP of {topic} was answered with {}",
                    describe(&answer)
                ));
            };
            let url = match from.tls_host {
                Some(_) => found.broker_service_url_tls(),
                None => found.broker_service_url(),
            };
            match found.response() {
                LookupType::Failed => {
                    return fail(format!(
                        "LOOKUP of {topic} failed: {:?}: {}",
                        found.error(),
                        found.message()
                    ));
                }
                LookupType::Connect if found.proxy_through_service_url() => {
                    return Ok(ResolvedBrokerAddress {
                        behind_proxy: host_of(url).map(Into::into),
                        ..from
                    });
                }
                LookupType::Connect => return ResolvedBrokerAddress::resolve(url),
                LookupType::Redirect => {
                    authoritative = found.authoritative();
                    from = ResolvedBrokerAddress::resolve(url)?;
                    other = Some(Self::open(&from, 4096)?);
                }
            }
        }
        fail(format!(
            "LOOKUP of {topic} was redirected {MAX_REDIRECTS} times"
        ))
    }

    /// Creates a producer and returns the name that the broker assigned to it.
    pub(crate) fn producer(&mut self, topic: &str, producer_id: u64) -> Result<String> {
        let request_id = self.request_id();
        self.send(&BaseCommand {
            r#type: Type::Producer as i32,
            producer: Some(CommandProducer {
                topic: topic.into(),
                producer_id,
                request_id,
                ..CommandProducer::default()
            }),
            ..BaseCommand::default()
        })?;
        let answer = self.receive("PRODUCER")?;
        match answer.producer_success {
            Some(success) if success.request_id == request_id => Ok(success.producer_name),
            _ => fail(format!(
                "PRODUCER on {topic} was answered with {}",
                describe(&answer)
            )),
        }
    }

    /// Sends SUBSCRIBE and waits for the response.
    pub(crate) fn subscribe(
        &mut self,
        topic: &str,
        subscription: &str,
        kind: SubType,
        position: InitialPosition,
        consumer_id: u64,
    ) -> Result<()> {
        let request_id = self.request_id();
        self.send(&BaseCommand {
            r#type: Type::Subscribe as i32,
            subscribe: Some(CommandSubscribe {
                topic: topic.into(),
                subscription: subscription.into(),
                sub_type: kind as i32,
                consumer_id,
                request_id,
                consumer_name: Some(format!("vela-bench-{consumer_id}")),
                initial_position: Some(position as i32),
                ..CommandSubscribe::default()
            }),
            ..BaseCommand::default()
        })?;
        let answer = self.receive("SUBSCRIBE")?;
        match &answer.success {
            Some(success) if success.request_id == request_id => Ok(()),
            _ => fail(format!(
                "SUBSCRIBE of {subscription} on {topic} was answered with {}",
                describe(&answer)
            )),
        }
    }

    /// Returns the next request id of this connection.
    pub(crate) fn request_id(&mut self) -> u64 {
        self.next_request += 1;
        self.next_request
    }

    /// Writes a command, blocking while the socket buffer is full.
    pub(crate) fn send(&mut self, command: &BaseCommand) -> Result<()> {
        let mut out = BytesMut::new();
        encode::command(command, &mut out);
        self.write(&out)
    }

    /// Writes bytes, blocking while the socket buffer is full.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.transport
            .outgoing(&mut BytesMut::from(bytes))
            .and_then(|bytes| self.stream.write_all(&bytes.split()))
            .context(|| "the connection broke while sending".into())
    }

    /// Sets the socket's read timeout.
    pub(crate) fn wait_at_most(&self, time: Duration) -> Result<()> {
        self.stream
            .set_read_timeout(Some(time))
            .context(|| "cannot set up a socket".into())
    }

    /// Reads from the socket once and passes each frame to `take`. If `take` returns `false`, the
    /// frame must be a keep-alive, AUTH_CHALLENGE or ACTIVE_CONSUMER_CHANGE.
    pub(crate) fn poll(&mut self, mut take: impl FnMut(RawFrame<'_>) -> bool) -> Result<()> {
        match self.stream.read(self.transport.space(&mut self.input)) {
            Ok(0) => return fail("the broker closed the connection"),
            Ok(n) => self.transport.filled(&mut self.input, n)?,
            Err(error)
                if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::WouldBlock) => {}
            Err(error) => return fail(format!("the connection broke: {error}")),
        }
        while let Some(frame) = self.input.next()? {
            if take(frame) {
                continue;
            }
            let command = decode_command(frame.command).context(|| "a damaged command".into())?;
            if let Some(command) = self.unless_routine(command)? {
                return fail(format!("unexpected {}", describe(&command)));
            }
        }
        Ok(())
    }

    /// Responds to PING and AUTH_CHALLENGE, discards PONG and ACTIVE_CONSUMER_CHANGE, and returns
    /// any other command.
    fn unless_routine(&mut self, command: BaseCommand) -> Result<Option<BaseCommand>> {
        let mut out = BytesMut::new();
        match command.r#type() {
            Type::Ping => encode::pong(&mut out),
            Type::AuthChallenge => credentials::answer(command, &mut out)?,
            Type::Pong | Type::ActiveConsumerChange => return Ok(None),
            _ => return Ok(Some(command)),
        }
        self.write(&out).map(|()| None)
    }

    /// Waits for the next command other than a keep-alive, AUTH_CHALLENGE or
    /// ACTIVE_CONSUMER_CHANGE.
    pub(crate) fn receive(&mut self, request: &str) -> Result<BaseCommand> {
        loop {
            while let Some(frame) = self.input.next()? {
                let command = decode_command(frame.command)
                    .context(|| format!("{request} was answered with a damaged command"))?;
                if let Some(command) = self.unless_routine(command)? {
                    return Ok(command);
                }
            }
            match self.stream.read(self.transport.space(&mut self.input)) {
                Ok(0) => {
                    return fail(format!(
                        "the broker closed the connection instead of answering {request}"
                    ));
                }
                Ok(n) => self.transport.filled(&mut self.input, n)?,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    return fail(format!(
                        "{request} was not answered within {} s",
                        REQUEST_TIMEOUT.as_secs()
                    ));
                }
                Err(error) => return fail(format!("no answer to {request}: {error}")),
            }
        }
    }
}

/// Builds the CONNECT command.
pub(crate) fn connect(behind_proxy: Option<String>) -> Result<BaseCommand> {
    let credentials = credentials::auth_data(None)?;
    Ok(BaseCommand {
        r#type: Type::Connect as i32,
        connect: Some(CommandConnect {
            client_version: concat!("vela-bench ", env!("CARGO_PKG_VERSION")).into(),
            protocol_version: Some(PROTOCOL_VERSION),
            proxy_to_broker_url: behind_proxy,
            feature_flags: credentials.auth_data.is_some().then(|| FeatureFlags {
                supports_auth_refresh: Some(true),
                ..FeatureFlags::default()
            }),
            auth_method_name: credentials.auth_method_name,
            auth_data: credentials.auth_data,
            ..CommandConnect::default()
        }),
        ..BaseCommand::default()
    })
}

/// Describes an unexpected command for an error message: its type and the error that it carries, if
/// any.
pub(crate) fn describe(command: &BaseCommand) -> String {
    if let Some(error) = &command.error {
        return format!("ERROR {:?}: {}", error.error(), error.message);
    }
    if let Some(error) = &command.send_error {
        return format!(
            "SEND_ERROR for sequence id {}: {:?}: {}",
            error.sequence_id,
            error.error(),
            error.message
        );
    }
    if let Some(close) = &command.close_producer {
        return format!("CLOSE_PRODUCER of producer {}", close.producer_id);
    }
    if let Some(close) = &command.close_consumer {
        return format!("CLOSE_CONSUMER of consumer {}", close.consumer_id);
    }
    command.r#type().as_str_name().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls() {
        assert_eq!(host_of("pulsar://a.b:6650"), Some("a.b:6650"));
        assert_eq!(host_of("pulsar://[::1]:6650/"), Some("[::1]:6650"));
        assert_eq!(host_of("pulsar+ssl://a:1"), Some("a:1"));
        for bad in [
            "",
            "a:1",
            "pulsar://a",
            "pulsar://:1",
            "https://a:1",
            "pulsar://a:99999",
        ] {
            assert_eq!(host_of(bad), None, "{bad}");
        }
    }
}
