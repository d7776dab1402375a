//! Connects to a host name that may resolve to several addresses, some of which may be dead.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Delay after which the next address is tried concurrently if no connection is established yet
/// (RFC 8305, section 5).
const STAGGER: Duration = Duration::from_millis(250);

/// Opens TCP connections to one host and port. Each connection starts with the address after the
/// previously used one, because a hanging server still accepts connections.
#[derive(Debug)]
pub struct TcpDialer {
    host: String,
    port: u16,
    last: Option<IpAddr>,
}

impl TcpDialer {
    /// Creates a dialer. `host` is a host name or an IP address.
    pub fn new(host: &str, port: u16) -> Self {
        Self {
            host: host.to_owned(),
            port,
            last: None,
        }
    }

    /// Opens a connection with `TCP_NODELAY` set. The caller must apply a timeout.
    ///
    /// # Errors
    /// Returns the error of [`resolve`](crate::resolve), or the error of the last address if all
    /// addresses fail.
    pub async fn connect(&mut self) -> io::Result<TcpStream> {
        let addresses = crate::resolve(&self.host).await?;
        self.connect_to_any(addresses).await
    }

    async fn connect_to_any(&mut self, mut addresses: Vec<IpAddr>) -> io::Result<TcpStream> {
        if let Some(last) = self.last {
            addresses.sort_by_key(|address| (*address <= last, *address));
        }
        let (mut untried, mut attempts) = (addresses.into_iter(), JoinSet::new());
        let mut failure = io::ErrorKind::AddrNotAvailable.into();
        loop {
            if let Some(address) = untried.next() {
                attempts.spawn(TcpStream::connect((address, self.port)));
            }
            let Ok(ended) = timeout(STAGGER, attempts.join_next()).await else {
                continue;
            };
            match ended.transpose()? {
                Some(Ok(socket)) => {
                    self.last = Some(socket.peer_addr()?.ip());
                    socket.set_nodelay(true)?;
                    return Ok(socket);
                }
                Some(Err(error)) => failure = error,
                None => return Err(failure),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpSocket;

    #[tokio::test]
    async fn connections_take_turns_among_the_addresses_that_accept() {
        let addresses = [11, 12, 13, 14].map(|last| IpAddr::from([127, 0, 0, last]));
        let mut port = 0;
        let [silent, _refusing, third, fourth] = addresses.map(|address| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind((address, port).into()).unwrap();
            port = socket.local_addr().unwrap().port();
            socket
        });
        let _listeners = [silent.listen(0), third.listen(8), fourth.listen(8)].map(Result::unwrap);
        // Fill the listen backlog, so that the kernel drops further connection attempts.
        let _filler = TcpStream::connect((addresses[0], port)).await.unwrap();
        let (mut dialer, mut reached) = (TcpDialer::new("unused", port), Vec::new());
        while !addresses[2..].iter().all(|it| reached.contains(it)) {
            assert!(reached.len() < 6, "{reached:?}");
            let socket = dialer.connect_to_any(addresses.to_vec()).await.unwrap();
            reached.push(socket.peer_addr().unwrap().ip());
        }
        let error = dialer.connect_to_any(vec![addresses[1]]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}
