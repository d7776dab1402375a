//! Tests the etcd client on a network that is slow or silently drops connections.

use super::{LIMIT, Servers, entry, put, watched, write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use vela_cluster::store::{CoordinationStore, CoordinationStoreError};
use vela_cluster_io::EtcdClient;

#[derive(Default)]
struct Relay {
    /// Incrementing this counter makes all existing connections stop forwarding data.
    generation: AtomicU64,
    /// The delay per 4 KiB of forwarded data, in milliseconds.
    pause_ms: AtomicU64,
}

impl Relay {
    async fn start(servers: &Servers) -> (Arc<Self>, EtcdClient) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("etcd:http://{}", listener.local_addr().unwrap());
        let (relay, etcd) = (
            Arc::<Self>::default(),
            servers.urls[0].replace("http://", ""),
        );
        let shared = Arc::clone(&relay);
        tokio::spawn(async move {
            loop {
                let client = listener.accept().await.unwrap().0.into_split();
                let server = TcpStream::connect(&etcd).await.unwrap().into_split();
                tokio::spawn(Arc::clone(&shared).pass(client.0, server.1));
                tokio::spawn(Arc::clone(&shared).pass(server.0, client.1));
            }
        });
        (relay, servers.client(&[("metadataStoreUrl", &url)]))
    }

    async fn pass(
        self: Arc<Self>,
        mut from: OwnedReadHalf,
        mut to: OwnedWriteHalf,
    ) -> std::io::Result<()> {
        let (generation, mut buffer) = (self.generation.load(Relaxed), [0; 4096]);
        while let len @ 1.. = from.read(&mut buffer).await? {
            sleep(Duration::from_millis(self.pause_ms.load(Relaxed))).await;
            if generation == self.generation.load(Relaxed) {
                to.write_all(&buffer[..len]).await?;
            }
        }
        Ok(())
    }
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn silent_connections_fail_no_request_and_end_their_watch() {
    let servers = Servers::start(1, "http", &[]);
    let (relay, client) = Relay::start(&servers).await;
    let lease = client.grant(60).await.unwrap();
    write(&client, &[put("a", "1")]).await;
    let has_begun = Notify::new();
    let mut apply = |_| has_begun.notify_one();
    let requests = async {
        timeout(LIMIT, has_begun.notified()).await.unwrap();
        relay.generation.fetch_add(1, Relaxed);
        assert_eq!(client.read("").await.unwrap().0.len(), 1);
        assert_eq!(client.renew(lease).await, Ok(true));
        write(&client, &[put("a", "2")]).await
    };
    let (revision, end) = tokio::join!(requests, timeout(LIMIT, client.watch(0, &mut apply)));
    assert!(
        matches!(end, Ok(CoordinationStoreError::Unavailable(_))),
        "{end:?}"
    );
    let change = watched(&client, revision, 1).await;
    assert_eq!(change, [entry("a", Some("2"), revision)]);
    drop(client);
    // Each direction of an open connection holds a reference to the relay. The other two references
    // belong to this test and the listener.
    let closed = async {
        while Arc::strong_count(&relay) > 2 {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(LIMIT, closed)
        .await
        .expect("a connection stays open");
}

/// Transferring the write and the watch event each takes longer than the connection's idle timeout.
#[tokio::test]
#[ignore = "needs etcd"]
async fn a_slow_link_fails_no_write_and_ends_no_watch() {
    let servers = Servers::start(1, "http", &[]);
    let ((up, writer), (down, watcher)) =
        (Relay::start(&servers).await, Relay::start(&servers).await);
    let large = [put("a", &"x".repeat(1 << 19))];
    let first = write(&writer, &large).await;
    up.pause_ms.store(45, Relaxed);
    down.pause_ms.store(45, Relaxed);
    let (second, events) = tokio::join!(write(&writer, &large), watched(&watcher, first, 1));
    assert_eq!((events[0].revision, second), (first, first + 1));
}
