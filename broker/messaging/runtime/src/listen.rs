//! Listening sockets, and the thread that accepts connections on them.
//!
//! The acceptor thread only passes sockets to cores, and runs no broker logic. Connections on the
//! shared port go to the core with the fewest connections. Connections on a per-core port go to
//! that core. SO_REUSEPORT is not used, because a second broker could silently share the port, and
//! a small number of connections would be spread unevenly.

use super::connection_limits::{ConnectionLimitConfig, ConnectionLimitPermit, ConnectionLimiter};
use super::contract::CoreId;
use super::error::StartError;
use super::post::{AcceptedSocket, CpuCoreMailboxes};
use bytes::BytesMut;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, Protocol, Socket, Type};
use std::io::{self, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};
use vela_base::invariant::broken;
use vela_codec::encode;
use vela_config::Settings;
use vela_proto::ServerError;
use vela_security::handshakes::TlsHandshakeThreads;
use vela_security::unauthenticated::{UnauthenticatedConnPermit, UnauthenticatedConnRegistry};
use vela_system::RateLimitedWarning;
use vela_system::sockets::SocketBufferBudget;

/// The listen backlog: the number of connections that the kernel queues for accepting.
const BACKLOG: i32 = 1024;
/// How long the acceptor waits after it could not accept a socket or pass it to a core.
const PAUSE: Duration = Duration::from_millis(5);

/// Resolves the `bindAddress` setting to an IP address.
///
/// # Errors
/// Returns [`StartError::BindAddress`] if the value is neither an IP address nor a resolvable host
/// name.
pub(super) fn address(bind: &str) -> Result<IpAddr, StartError> {
    let plain = bind.trim_start_matches('[').trim_end_matches(']');
    if let Ok(ip) = plain.parse::<IpAddr>() {
        let has_no_ipv6 = || {
            let socket = Socket::new(Domain::IPV6, Type::STREAM, None);
            socket.is_err_and(|error| error.raw_os_error() == Some(libc::EAFNOSUPPORT))
        };
        // `::` means all addresses, so fall back to 0.0.0.0 on a kernel without IPv6.
        if ip.is_ipv6() && ip.is_unspecified() && has_no_ipv6() {
            return Ok(std::net::Ipv4Addr::UNSPECIFIED.into());
        }
        return Ok(ip);
    }
    let fail = |cause| StartError::BindAddress {
        address: bind.to_owned(),
        cause,
    };
    (plain, 0)
        .to_socket_addrs()
        .map_err(fail)?
        .next()
        .map(|found| found.ip())
        .ok_or_else(|| fail(io::Error::from(io::ErrorKind::NotFound)))
}

/// Converts an IPv4-mapped address (`[::ffff:a.b.c.d]`), which a dual-stack socket reports for IPv4
/// connections, to plain IPv4.
fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

/// The name of a setting and the flag that sets it.
pub(super) type PortSettingAndFlagNames = (&'static str, &'static str);

/// Binds a port without listening yet. Port 0 selects any free port. Returns the socket and its
/// port.
///
/// # Errors
/// Returns [`StartError::PortTaken`] or a related error that names the port and the setting.
pub(super) fn bind(
    ip: IpAddr,
    port: u16,
    setting: PortSettingAndFlagNames,
) -> Result<(Socket, u16), StartError> {
    let at = SocketAddr::new(ip, port);
    let bind = || {
        let socket = Socket::new(Domain::for_address(at), Type::STREAM, Some(Protocol::TCP))?;
        // A restart must not wait for the last run's connections to time out.
        socket.set_reuse_address(true)?;
        if at.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        socket.bind(&at.into())?;
        let bound = socket
            .local_addr()?
            .as_socket()
            .map_or(port, |at| at.port());
        Ok((socket, bound))
    };
    bind().map_err(|cause| refused(ip, port, setting, cause))
}

/// Starts listening on a bound port.
///
/// # Errors
/// Fails like [`bind`], because another process may have started listening first.
pub(super) fn open(
    socket: Socket,
    ip: IpAddr,
    port: u16,
    setting: PortSettingAndFlagNames,
    budget: &SocketBufferBudget,
) -> Result<TcpListener, StartError> {
    budget.prepare(socket.as_fd());
    socket
        .listen(BACKLOG)
        .and_then(|()| socket.set_nonblocking(true))
        .map_err(|cause| refused(ip, port, setting, cause))?;
    Ok(socket.into())
}

fn refused(
    ip: IpAddr,
    port: u16,
    (setting, flag): PortSettingAndFlagNames,
    cause: io::Error,
) -> StartError {
    let address = ip.to_string();
    match cause.kind() {
        io::ErrorKind::AddrInUse => StartError::PortTaken {
            port,
            setting,
            address,
            flag,
        },
        io::ErrorKind::AddrNotAvailable => StartError::BindAddress { address, cause },
        kind => StartError::Listen {
            port,
            setting,
            address,
            cause,
            remedy: match kind {
                io::ErrorKind::PermissionDenied => {
                    "Ports below 1024 need the capability CAP_NET_BIND_SERVICE: choose a higher one or grant it"
                }
                _ => "Choose another address or port",
            },
        },
    }
}

/// Binds a port and starts listening, combining [`bind`] and [`open`].
#[cfg(test)]
pub(super) fn listen(ip: IpAddr, port: u16) -> Result<TcpListener, StartError> {
    let setting = ("brokerServicePort", "--port");
    let (socket, port) = bind(ip, port, setting)?;
    open(
        socket,
        ip,
        port,
        setting,
        &SocketBufferBudget::new(Default::default()),
    )
}

/// A listening socket for the binary protocol, and the core that gets its connections. `None`
/// selects the least loaded core.
#[derive(Debug)]
pub(super) struct BinaryProtocolListener {
    pub(super) socket: TcpListener,
    pub(super) core: Option<CoreId>,
    pub(super) tls: bool,
}

/// Accepts connections, enforces the connection limits, and passes the connections to cores.
pub(super) struct ConnectionAcceptor<M> {
    post: Arc<CpuCoreMailboxes<M>>,
    pub(super) connection_limits: Arc<ConnectionLimiter>,
    pub(super) unauthenticated: Arc<UnauthenticatedConnRegistry>,
    authentication: bool,
    pub(super) handshakes: Option<TlsHandshakeThreads>,
    complaint: RateLimitedWarning,
}

impl<M: Send + 'static> ConnectionAcceptor<M> {
    pub(super) fn new(
        post: Arc<CpuCoreMailboxes<M>>,
        settings: &Settings,
        handshakes: Option<TlsHandshakeThreads>,
    ) -> Self {
        // Unauthenticated connections may use only half of `brokerMaxConnections`, so that the rest
        // remains for authenticated clients.
        let ceiling = match settings.broker_max_connections {
            0 => usize::MAX,
            limit => usize::try_from(limit / 2).unwrap_or(usize::MAX),
        };
        Self {
            post,
            connection_limits: Arc::default(),
            unauthenticated: UnauthenticatedConnRegistry::new(settings, ceiling),
            authentication: settings.authentication_enabled,
            handshakes,
            complaint: RateLimitedWarning::default(),
        }
    }

    /// Accepts connections until `stop` becomes readable.
    ///
    /// # Errors
    /// If `poll` itself fails.
    pub(super) fn run(
        mut self,
        listeners: &[BinaryProtocolListener],
        limits: &dyn Fn() -> ConnectionLimitConfig,
        stop: &UnixStream,
    ) -> io::Result<()> {
        loop {
            let mut waits: Vec<PollFd<'_>> = vec![PollFd::new(stop, PollFlags::IN)];
            waits.extend(
                listeners
                    .iter()
                    .map(|listener| PollFd::new(&listener.socket, PollFlags::IN)),
            );
            let timeout = self.unauthenticated.expire(Instant::now());
            let timeout = timeout.and_then(|time| Timespec::try_from(time).ok());
            match poll(&mut waits, timeout.as_ref()) {
                Ok(_) => {}
                Err(rustix::io::Errno::INTR) => continue,
                Err(error) => return Err(error.into()),
            }
            let mut ready = waits.iter().map(|wait| !wait.revents().is_empty());
            if ready.next() == Some(true) {
                return Ok(());
            }
            for (listener, ready) in listeners.iter().zip(ready) {
                if ready && !self.accept_some(listener, limits, stop)? {
                    return Ok(());
                }
            }
        }
    }

    /// Accepts a batch of connections from one listener. Returns false if the broker is stopping.
    fn accept_some(
        &mut self,
        listener: &BinaryProtocolListener,
        limits: &dyn Fn() -> ConnectionLimitConfig,
        stop: &UnixStream,
    ) -> io::Result<bool> {
        let guarded = listener.tls || self.authentication;
        for _ in 0..64 {
            if guarded && self.unauthenticated.is_congested() {
                return pause(stop);
            }
            let (socket, peer) = match listener.socket.accept() {
                Ok((socket, peer)) => (socket, canonical(peer)),
                Err(error) => match error.kind() {
                    io::ErrorKind::WouldBlock => return Ok(true),
                    io::ErrorKind::ConnectionAborted | io::ErrorKind::Interrupted => continue,
                    _ => {
                        // The usual cause is too many open files. The connection stays in the
                        // listen backlog.
                        let remedy = "If it is the limit of open files, raise it (`ulimit -n`)";
                        self.complaint
                            .say(|| format!("cannot accept connections: {error}. {remedy}"));
                        return pause(stop);
                    }
                },
            };
            let ticket = match self.ticket(&socket, peer, limits()) {
                Ok(ticket) => ticket,
                Err(why) => {
                    self.complaint
                        .say(|| format!("connection of {peer} refused: {why}"));
                    // On a TLS port, close without sending the reason, because sending it would
                    // require a handshake.
                    if !listener.tls {
                        reject(socket);
                    }
                    continue;
                }
            };
            let prepared = socket
                .set_nonblocking(true)
                .and_then(|()| socket.set_nodelay(true))
                .and_then(|()| socket.local_addr().map(canonical));
            // Setting up the accepted socket fails only if the connection has already been reset.
            let Ok(local) = prepared else {
                continue;
            };
            let socket = Arc::new(socket);
            let accepted = AcceptedSocket {
                pending: guarded.then(|| self.register(&socket, peer)),
                socket,
                peer,
                local,
                ticket,
                tls: None,
                is_internal: false,
            };
            if !self.pass_to_core(listener, accepted, stop)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Acquires a slot under the connection limits, or returns the reason for rejecting the
    /// connection.
    fn ticket(
        &self,
        socket: &TcpStream,
        peer: SocketAddr,
        limits: ConnectionLimitConfig,
    ) -> Result<ConnectionLimitPermit, String> {
        let free = limits.descriptors;
        if free > 0 && u64::try_from(socket.as_raw_fd()).is_ok_and(|descriptor| descriptor >= free)
        {
            return Err(format!(
                "file descriptors from {free} upward are reserved for storage. Raise the limit of open files (`ulimit -n`)"
            ));
        }
        let admitted = self.connection_limits.admit(peer.ip(), limits);
        admitted.map_err(|(limit, value)| format!("{limit} is {value}"))
    }

    /// Acquires a slot under the limit on unauthenticated connections. If the connection is later
    /// closed to make room for another, the thread that owns the socket sees an end of stream.
    fn register(&self, socket: &Arc<TcpStream>, peer: SocketAddr) -> UnauthenticatedConnPermit {
        let socket = Arc::downgrade(socket);
        self.unauthenticated.admit(peer.ip(), move || {
            if let Some(socket) = socket.upgrade() {
                // The shutdown fails only if the peer has already disconnected.
                let _ = socket.shutdown(Shutdown::Both);
            }
        })
    }

    /// Passes a connection to a core, after a TLS handshake if its port uses TLS. Returns false if
    /// the broker is stopping.
    fn pass_to_core(
        &mut self,
        listener: &BinaryProtocolListener,
        mut accepted: AcceptedSocket,
        stop: &UnixStream,
    ) -> io::Result<bool> {
        let post = &self.post;
        if listener.tls {
            match &self.handshakes {
                Some(handshakes) => begin_handshake(handshakes, accepted, Arc::clone(post)),
                None => broken!("a TLS port is open without certificates"),
            }
            return Ok(true);
        }
        while let Err(back) = post.send_socket(
            listener.core.unwrap_or_else(|| post.least_loaded()),
            accepted,
        ) {
            self.complaint.say(|| {
                "a core is too busy to accept its new connections; they are queued".to_owned()
            });
            accepted = back;
            if !pause(stop)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Rejects a connection as Pulsar does, by sending an ERROR command without a request id before
/// closing.
fn reject(mut socket: TcpStream) {
    let mut text = BytesMut::new();
    encode::error(
        &mut text,
        u64::MAX,
        ServerError::NotAllowedError,
        "Reached the maximum number of connections",
    );
    // Best effort: a new socket's send buffer has space for this response, and the peer may already
    // have disconnected.
    let _ = socket
        .set_nonblocking(true)
        .and_then(|()| socket.write_all(&text))
        .and_then(|()| socket.shutdown(Shutdown::Write));
}

/// Sleeps for `PAUSE`. Returns false if the broker is stopping.
fn pause(stop: &UnixStream) -> io::Result<bool> {
    let timeout = Timespec {
        tv_sec: 0,
        tv_nsec: i64::from(PAUSE.subsec_nanos()),
    };
    let mut waits = [PollFd::new(stop, PollFlags::IN)];
    match poll(&mut waits, Some(&timeout)) {
        Ok(ready) => Ok(ready == 0),
        Err(rustix::io::Errno::INTR) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Runs the TLS handshake on a handshake thread, and then passes the connection to the core with
/// the fewest connections.
fn begin_handshake<M: Send + 'static>(
    threads: &TlsHandshakeThreads,
    mut accepted: AcceptedSocket,
    post: Arc<CpuCoreMailboxes<M>>,
) {
    /// Delay before retrying to pass a socket to a core whose mailbox is full.
    const RETRY: Duration = Duration::from_millis(5);
    let handshaker = Arc::clone(&threads.handshaker);
    threads.spawn(async move {
        let pending = accepted.pending.as_ref();
        let Some(session) = handshaker
            .binary(&accepted.socket, accepted.peer, pending)
            .await
        else {
            return;
        };
        accepted.tls = Some(session);
        while let Err(back) = post.send_socket(post.least_loaded(), accepted) {
            accepted = back;
            tokio::time::sleep(RETRY).await;
        }
    });
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const LOCAL: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[test]
    fn a_taken_port_is_named_with_its_setting_and_the_way_out() {
        let first = listen(LOCAL, 0).unwrap();
        let port = first.local_addr().unwrap().port();
        let error = listen(LOCAL, port).unwrap_err().to_string();
        for part in [
            &port.to_string(),
            "brokerServicePort",
            "taken",
            "--port 0",
            "127.0.0.1",
        ] {
            assert!(error.contains(part), "{error}");
        }
        // The port is free as soon as the first listener is closed.
        drop(first);
        listen(LOCAL, port).unwrap();
    }

    #[test]
    fn a_bad_address_is_refused() {
        assert!(address("0.0.0.0").unwrap().is_unspecified());
        assert!(address("[::1]").unwrap().is_loopback());
        assert!(address("localhost").unwrap().is_loopback());
        let error = address("no such address").unwrap_err().to_string();
        assert!(
            error.contains("no such address") && error.contains("0.0.0.0"),
            "{error}"
        );
        let error = listen("192.0.2.1".parse().unwrap(), 0)
            .unwrap_err()
            .to_string();
        assert!(error.contains("192.0.2.1"), "{error}");
    }
}
