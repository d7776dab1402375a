//! One binary protocol connection, to a core of this broker or to a broker of a remote cluster.

use super::driver::ReplicationDriver;
use super::metadata::ValidatedTargetCluster;
use crate::RemoteClusterClient;
use crate::service::{BINARY, is_address};
use bytes::{Buf, Bytes, BytesMut};
use reqwest::Url;
use std::io;
use std::rc::Rc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc::UnboundedReceiver;
use vela_limiter::{Kind, Owner};
use vela_net::TcpDialer;
use vela_replication::{ConnectCredentials, ReplicationConnId};

/// Read buffer size in bytes for the connection to the local broker, which receives the entries to
/// replicate.
const LOCAL_READ: usize = 256 << 10;
/// Read buffer size in bytes for a connection to a target cluster, which receives only receipts.
const REMOTE_READ: usize = 32 << 10;
/// The memory in bytes that the buffers of a TLS session can hold.
const TLS_BYTES: u64 = 96 << 10;

/// A connection that the replication state machine (pump) has requested. Its `run_*` methods return
/// when the connection has closed.
pub(super) struct ReplicationConnection {
    pub(super) id: ReplicationConnId,
    pub(super) driver: Rc<ReplicationDriver>,
    /// The bytes to write. The replication state machine limits this queue and accounts for its
    /// memory.
    pub(super) output: UnboundedReceiver<Bytes>,
}

impl ReplicationConnection {
    pub(super) async fn run_local(self) -> Result<(), String> {
        let socket = self
            .driver
            .host()
            .open_session()
            .and_then(TcpStream::from_std);
        self.carry(socket.map_err(text)?, None, LOCAL_READ).await
    }

    pub(super) async fn run_remote(
        self,
        to: &ValidatedTargetCluster,
        url: &str,
    ) -> Result<(), String> {
        let (host, port, has_tls) = address(url, to.binary.has_tls)?;
        let tls = has_tls.then(|| to.cluster.tls.connector()).transpose()?;
        let credentials = credentials(&to.cluster, None).await?;
        let socket = TcpDialer::new(&host, port).connect().await.map_err(text)?;
        let Some(tls) = tls else {
            return self.carry(socket, credentials, REMOTE_READ).await;
        };
        let account = self.driver.host().account();
        let _charge = account.charge(Kind::Connections, Owner::BROKER, TLS_BYTES);
        let session = tls.connect(socket, &host).await.map_err(text)?;
        self.carry(session, credentials, REMOTE_READ).await
    }

    async fn carry(
        self,
        stream: impl AsyncRead + AsyncWrite,
        credentials: Option<ConnectCredentials>,
        read_size: usize,
    ) -> Result<(), String> {
        let Self { id, driver, output } = self;
        let account = driver.host().account();
        let _charge = account.charge(Kind::Connections, Owner::BROKER, read_size as u64);
        driver.tell(|pump, now| pump.opened(id, credentials, now));
        let (reader, writer) = tokio::io::split(stream);
        let end = tokio::select! {
            end = read(&driver, id, reader, read_size) => end,
            end = write(&driver, id, writer, output) => end,
        };
        end.map_err(text)
    }
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

/// Parses a broker URL into its host, its port and whether it uses TLS. The URL may come from a
/// lookup response.
fn address(url: &str, requires_tls: bool) -> Result<(String, u16, bool), &'static str> {
    let url = Url::parse(url)
        .ok()
        .filter(is_address)
        .ok_or("this is not the URL of a broker")?;
    let has_tls = url.scheme() == BINARY.secure;
    if requires_tls && !has_tls {
        return Err("the cluster has named a broker without TLS");
    }
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    Ok((
        host.to_owned(),
        url.port().unwrap_or(if has_tls { 6651 } else { 6650 }),
        has_tls,
    ))
}

/// Returns the credentials for a CONNECT, or for the response to `challenge`.
pub(super) async fn credentials(
    cluster: &RemoteClusterClient,
    challenge: Option<Bytes>,
) -> Result<Option<ConnectCredentials>, String> {
    let Some(login) = &cluster.login else {
        return Ok(None);
    };
    Ok(Some(ConnectCredentials {
        method: login.method().to_owned(),
        data: login.data(challenge).await?,
    }))
}

async fn read(
    driver: &ReplicationDriver,
    id: ReplicationConnId,
    mut reader: impl AsyncRead + Unpin,
    size: usize,
) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    loop {
        // The replication state machine keeps no slice of the buffer, so `reserve` reuses the same
        // allocation.
        buffer.reserve(size);
        let count = reader.read_buf(&mut buffer).await?;
        if count == 0 {
            return Ok(());
        }
        driver.tell(|pump, now| pump.received(id, buffer.split().freeze(), now));
        if count >= size {
            tokio::task::yield_now().await;
        }
    }
}

async fn write(
    driver: &ReplicationDriver,
    id: ReplicationConnId,
    mut writer: impl AsyncWrite + Unpin,
    mut output: UnboundedReceiver<Bytes>,
) -> io::Result<()> {
    while let Some(mut bytes) = output.recv().await {
        while bytes.has_remaining() {
            match writer.write_buf(&mut bytes).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => driver.tell(|pump, _| pump.written(id, count)),
            }
        }
        writer.flush().await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lookup_never_leads_out_of_tls() {
        assert_eq!(
            address("pulsar://[::1]:7/", false),
            Ok(("::1".to_owned(), 7, false))
        );
        assert_eq!(
            address("pulsar+ssl://b", true),
            Ok(("b".to_owned(), 6651, true))
        );
        assert!(
            address("pulsar://b:6650", true)
                .unwrap_err()
                .contains("without TLS")
        );
        assert!(
            address("b:6650", false)
                .unwrap_err()
                .contains("not the URL")
        );
    }
}
