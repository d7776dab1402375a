#![allow(clippy::unwrap_used)]

use std::io::Read as _;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use super::{ConnectionSet, EpollConnectionSet, LoadGenConnectionSet, SocketReadiness};
use crate::measure::monotonic_ns;
use crate::transport::OptionalTlsSession;
use crate::wire::{FrameInputBuffer, READ_SIZE};

/// More bytes than the socket buffers of a loopback connection hold.
const OUTPUT: usize = 32 << 20;
/// The longest wait for one event, and for a whole test, in nanoseconds.
const WAIT: u64 = 10_000_000;
const PATIENCE: u64 = 60_000_000_000;

/// Adds a connection and writes until it is blocked. A thread then reads all output, and closes the
/// other end.
fn block<R: SocketReadiness>(set: &mut ConnectionSet<R>) -> JoinHandle<()> {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (mut peer, _) = listener.accept().unwrap();
    let input = FrameInputBuffer::new(READ_SIZE);
    let added = set.add_socket(socket, OptionalTlsSession::default(), input);
    assert_eq!(added.unwrap(), 0);
    let sent = b"0123456".repeat(OUTPUT / 7);
    set.output(0).unwrap().extend_from_slice(&sent);
    set.flush();
    assert!((1..sent.len()).contains(&set.backlog(0)));
    thread::spawn(move || {
        let mut received = vec![0; sent.len()];
        peer.read_exact(&mut received).unwrap();
        assert!(received == sent, "the output was altered");
    })
}

#[test]
fn blocked_output_is_resumed_and_a_close_is_noticed_on_epoll() {
    let mut set = EpollConnectionSet::new().unwrap();
    let (peer, end) = (block(&mut set), monotonic_ns() + PATIENCE);
    while set.closed.is_empty() && monotonic_ns() < end {
        set.poll(WAIT, |_, _, _, _| Ok(())).unwrap();
    }
    assert_eq!(set.closed, [(0, "the peer closed it".to_owned())]);
    peer.join().unwrap();
}

#[test]
fn blocked_output_is_resumed_and_a_close_is_noticed_in_an_executor() {
    let executor = crate::worker::executor().unwrap();
    executor.run(async {
        let mut set = LoadGenConnectionSet::new(Arc::default());
        let (peer, end) = (block(&mut set), monotonic_ns() + PATIENCE);
        while set.closed.is_empty() && monotonic_ns() < end {
            set.wait(0, monotonic_ns() + WAIT).await;
            set.turn(0, |_, _, _, _| Ok(())).unwrap();
        }
        assert_eq!(set.closed, [(0, "the peer closed it".to_owned())]);
        peer.join().unwrap();
    });
}
