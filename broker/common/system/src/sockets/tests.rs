#![allow(clippy::unwrap_used)]

use std::io::{IoSlice, Read, Write};
use std::net::{TcpListener, TcpStream};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::*;

static CHUNK: [u8; 256 << 10] = [7; 256 << 10];

struct Connection {
    share: SocketBufferQuota,
    near: Arc<TcpStream>,
    peer: TcpStream,
}

fn connections(limit_mib: u64, count: usize) -> (Arc<SocketBufferBudget>, Vec<Connection>) {
    let budget = SocketBufferBudget::new(Account::new(limit_mib << 20));
    let listener = listener(&budget);
    let all = (0..count).map(|_| connect(&budget, &listener)).collect();
    (budget, all)
}

fn listener(budget: &SocketBufferBudget) -> TcpListener {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    budget.prepare(listener.as_fd());
    listener
}

fn connect(budget: &Arc<SocketBufferBudget>, listener: &TcpListener) -> Connection {
    let peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let near = Arc::new(listener.accept().unwrap().0);
    near.set_nonblocking(true).unwrap();
    near.set_nodelay(true).unwrap();
    let share = budget.register(near.clone());
    Connection { share, near, peer }
}

impl Connection {
    /// Writes until the socket blocks, and returns the number of bytes written.
    fn fill(&mut self) -> usize {
        let mut write = || {
            let write = |slices: &[IoSlice<'_>]| (&*self.near).write_vectored(slices);
            self.share.send(&[IoSlice::new(&CHUNK)], write)
        };
        std::iter::from_fn(|| write().ok()).sum()
    }

    /// Makes the peer send a burst, and reads all data that has arrived.
    fn transfer(&mut self) {
        self.flood();
        let mut buffer = vec![0; CHUNK.len()];
        while let Ok(bytes) = (&*self.near).read(&mut buffer) {
            self.share.received(bytes);
        }
    }

    fn flood(&mut self) {
        self.peer.set_nonblocking(true).unwrap();
        while self.peer.write(&CHUNK).is_ok() {}
    }
}

fn in_kernel(all: &[Connection]) -> usize {
    let queued = |it: &Connection| kernel::queued_memory(it.near.as_fd()).unwrap();
    all.iter()
        .map(queued)
        .map(|(received, written)| received + written)
        .sum()
}

#[test]
fn peers_that_flood_and_do_not_read_stay_within_the_budget() {
    let (budget, mut all) = connections(16, 100);
    for connection in &mut all {
        connection.share.received(1 << 20);
        connection.flood();
        connection.fill();
    }
    let each = 3 * budget.receive_min;
    assert!(in_kernel(&all) <= 2 * budget.pool() + all.len() * each);
    drop(all);
    assert_eq!((budget.receiving.get(), budget.sending.get()), (0, 0));
    assert_eq!(
        (budget.count.load(Relaxed), budget.busy.load(Relaxed)),
        (0, 0)
    );
}

#[test]
fn small_packets_close_the_window_before_they_overflow_the_buffer() {
    let (budget, mut all) = connections(1, 1);
    let Connection { near, peer, .. } = all.first_mut().unwrap();
    peer.set_nodelay(true).unwrap();
    let offered = |peer: &TcpStream| kernel::path(peer.as_fd()).unwrap().send_window;
    let (mut sent, deadline) = (0, Instant::now() + Duration::from_secs(60));
    while offered(peer) >= 256 {
        // Acknowledge each packet separately, as happens with a slow producer.
        sockopt::set_tcp_quickack(&near, true).unwrap();
        sent += peer.write(&[7; 256]).unwrap();
        while kernel::unacknowledged(peer.as_fd()).unwrap() > 0 && offered(peer) >= 256 {
            assert!(Instant::now() < deadline);
            std::thread::yield_now();
        }
    }
    let received = rustix::io::ioctl_fionread(&near).unwrap();
    assert!(
        received == sent as u64 || budget.shrinks_windows,
        "{received} of {sent}"
    );
}

#[test]
fn a_blocked_writer_is_woken_when_the_peer_reads() {
    let (_budget, mut all) = connections(1, 1);
    let connection = all.first_mut().unwrap();
    let (mut written, mut peer) = (connection.fill(), connection.peer.try_clone().unwrap());
    let reader = std::thread::spawn(move || io::copy(&mut peer, &mut io::sink()).unwrap());
    let patience = Timespec::try_from(Duration::from_secs(60)).unwrap();
    while written < 4 << 20 {
        let mut polled = [PollFd::new(&connection.near, PollFlags::OUT)];
        assert_eq!(poll(&mut polled, Some(&patience)).unwrap(), 1);
        let write = |slices: &[IoSlice<'_>]| (&*connection.near).write_vectored(slices);
        written += connection
            .share
            .send(&[IoSlice::new(&CHUNK)], write)
            .unwrap_or(0);
    }
    connection.near.shutdown(std::net::Shutdown::Write).unwrap();
    assert_eq!(reader.join().unwrap(), written as u64);
}

#[test]
fn a_buffer_shrinks_only_as_its_window_is_used_up() {
    let (budget, mut all) = connections(128, 1);
    let connection = all.first_mut().unwrap();
    let size = |it: &Connection| kernel::receive_buffer(it.near.as_fd()).unwrap();
    (0..20).for_each(|_| connection.transfer());
    let before = size(connection);
    // Simulate other sockets that use up the pool.
    budget.count.fetch_add(1000, Relaxed);
    budget.busy.fetch_add(1000, Relaxed);
    budget.receiving.replace(0, budget.pool());
    // The first transfers were a burst, which keeps its buffer for a second.
    budget.rebalance(Instant::now() + Duration::from_secs(1));
    let window = kernel::path(connection.near.as_fd())
        .unwrap()
        .receive_window;
    assert!(before >= 256 << 10 && size(connection) >= window.unwrap_or(64 << 10));
    let deadline = Instant::now() + Duration::from_secs(60);
    while size(connection) > 4 * budget.receive_min {
        assert!(Instant::now() < deadline);
        connection.transfer();
    }
}

#[test]
fn a_burst_widens_its_buffer_for_a_while_beside_many_busy_sockets() {
    let (budget, _) = connections(128, 0);
    budget.count.fetch_add(4000, Relaxed);
    budget.busy.fetch_add(4000, Relaxed);
    budget.receiving.replace(0, budget.pool() / 2);
    let connection = &mut connect(&budget, &listener(&budget));
    let size = |it: &Connection| kernel::receive_buffer(it.near.as_fd()).unwrap();
    let target = |it: &Connection| lock(&it.share.socket.receiving).target();
    connection.share.received(64 << 10);
    assert!(size(connection) <= 2 * budget.receive_min);
    let before = Instant::now();
    connection.share.received(128 << 10);
    assert!(size(connection) >= 256 << 10);
    for (seconds, is_wide) in [(0, true), (30, false)] {
        budget.is_short.store(true, Relaxed);
        budget.rebalance(before + Duration::from_secs(seconds));
        assert_eq!(target(connection) >= 256 << 10, is_wide);
    }
}

#[test]
fn idle_connections_leave_their_buffers_to_a_busy_one() {
    let (budget, mut all) = connections(128, 100);
    // Simulate many other sockets, which makes each socket's equal share small.
    budget.count.fetch_add(1000, Relaxed);
    for connection in &mut all {
        (0..3).for_each(|_| connection.transfer());
        lock(&connection.share.socket.receiving)
            .rebalance(
                &budget,
                connection.near.as_fd(),
                Instant::now() + Duration::from_secs(3),
            )
            .unwrap();
    }
    assert!(budget.receiving.get() > budget.pool() / 3);
    budget.rebalance(Instant::now() + Duration::from_secs(61));
    assert!(budget.receiving.get() <= budget.pool() / 3);
}

#[test]
fn a_close_with_unsent_bytes_resets_the_connection() {
    let mut connection = connections(128, 1).1.remove(0);
    while kernel::unsent(connection.near.as_fd()).unwrap() < 64 << 10 {
        connection.fill();
    }
    drop((connection.share, connection.near));
    let error = connection.peer.read_to_end(&mut Vec::new()).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
}

#[test]
fn the_last_resort_spares_connections_that_have_not_filled_the_memory() {
    let (budget, mut all) = connections(1, 60);
    let (quiet, mut slow_reader) = (all.pop().unwrap(), all.pop().unwrap());
    slow_reader.fill();
    all.iter_mut().for_each(Connection::flood);
    let before = in_kernel(&all);
    assert!(budget.reset_fullest(usize::MAX) > 0);
    assert!(in_kernel(&all) < before);
    assert!(kernel::is_writable(quiet.near.as_fd()).unwrap());
    assert!(kernel::is_writable(slow_reader.near.as_fd()).is_ok());
}

#[test]
fn the_last_resort_takes_a_socket_that_is_being_read_last() {
    let (budget, mut all) = connections(1, 60);
    let mut large = all.pop().unwrap();
    all.iter_mut().for_each(Connection::flood);
    kernel::set_receive_buffer(large.near.as_fd(), 256 << 10).unwrap();
    kernel::limit_window(large.near.as_fd(), 256 << 10).unwrap();
    (0..3).for_each(|_| large.transfer());
    large.flood();
    large.share.received(256 << 10);
    assert_eq!(budget.reset_fullest(1), 1);
    assert!(kernel::is_writable(large.near.as_fd()).unwrap());
}
