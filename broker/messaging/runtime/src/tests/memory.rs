//! Tests memory backpressure in combination with every other reason to pause (hold) a connection,
//! on real sockets, decoders and cores. The test controls the engine: each frame specifies the
//! holds that it causes, and the test ends the holds and releases the frames that the engine
//! retains. A real broker retains a publish in the same way while sending it to another core.

use super::echo::*;
use super::network::eventually;
use crate::contract::*;
use crate::memory::SharedInboundMemoryState;
use std::collections::{BTreeMap, VecDeque};
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use vela_codec::Frame;
use vela_limiter::{HoldCounts, Mode, Reason, Throttle};

/// The test command that makes the engine retain the frame. The second command byte is the reason
/// for pausing the connection, or `NONE`.
const KEEP: u8 = b'k';
/// Like `KEEP`, but pauses the connection twice for that reason.
const TWICE: u8 = b't';
/// The test command that drops the frame and closes the connection.
const END: u8 = b'e';
/// The test command for a frame that no later frame may overtake.
const HIDE: u8 = b'h';
const NONE: u8 = 99;

/// Frame sizes that together fill the initial receive buffer, and are too large to be worth copying
/// out of it.
const A: usize = 7_900;
const B: usize = 8_250;
const ROOT: u64 = 16_384;

#[derive(Default)]
struct Script {
    /// The first payload byte of each delivered frame.
    delivered: Vec<u8>,
    kept: VecDeque<Frame>,
    holds: Vec<Reason>,
    releases: Vec<Reason>,
    close: bool,
    /// Whether a connection that is paused only by a rate limit is read ahead.
    ahead: bool,
    /// Per connection: the queued bytes, and how often its keep-alive timeout was excused.
    queued: BTreeMap<u32, usize>,
    excused: BTreeMap<u32, u64>,
}

struct Told {
    script: Arc<Mutex<Script>>,
    peers: Vec<Option<Throttle>>,
    counts: HoldCounts,
    network: NetworkIoRequests<()>,
    out: Out,
}

impl PerCoreBrokerEngine for Told {
    type Message = ();
    type Out = Out;

    fn accept(&mut self, _: SocketAddr, _: SocketAddr, _: Now) -> ConnId {
        self.peers.push(Some(Throttle::new()));
        ConnId {
            slot: self.peers.len() as u32 - 1,
            generation: 1,
        }
    }

    fn max_frame(&self) -> usize {
        MAX_FRAME
    }

    fn wants_frames(&mut self, conn: ConnId) -> bool {
        self.peers[conn.slot as usize]
            .as_ref()
            .is_some_and(Throttle::may_deliver)
    }

    fn read_rule(&mut self, conn: ConnId) -> SocketReadMode {
        match &self.peers[conn.slot as usize] {
            Some(throttle) if throttle.may_read() => SocketReadMode::Read,
            Some(throttle) if throttle.only_rate() && self.script.lock().unwrap().ahead => {
                SocketReadMode::Ahead
            }
            _ => SocketReadMode::Stop,
        }
    }

    fn passing(&mut self, conn: ConnId, frames: &VecDeque<Frame>) -> Option<usize> {
        let bytes = frames.iter().map(Frame::len).sum();
        self.script.lock().unwrap().queued.insert(conn.slot, bytes);
        None
    }

    fn is_choked(&mut self, conn: ConnId) -> bool {
        let throttle = self.peers[conn.slot as usize].as_ref();
        throttle.is_some_and(|throttle| throttle.is_held(Reason::OutboundFull))
    }

    fn may_hide_life(&self, frames: &VecDeque<Frame>) -> bool {
        frames.iter().any(|frame| frame.command()[0] == HIDE)
    }

    fn excused(&mut self, conn: ConnId, _: Now) {
        *self
            .script
            .lock()
            .unwrap()
            .excused
            .entry(conn.slot)
            .or_default() += 1;
    }

    fn frame(&mut self, conn: ConnId, frame: Frame, _: Now) {
        assert!(self.wants_frames(conn), "frame that is not wanted");
        let mut script = self.script.lock().unwrap();
        script.delivered.push(frame.rest()[0]);
        let (kind, reason) = (frame.command()[0], usize::from(frame.command()[1]));
        let throttle = self.peers[conn.slot as usize].as_mut().unwrap();
        if let Some(reason) = Reason::ALL.get(reason) {
            throttle.hold(*reason, &mut self.counts);
            if kind == TWICE {
                throttle.hold(*reason, &mut self.counts);
            }
        }
        if kind == END {
            self.network.close.push(conn);
        } else {
            script.kept.push_back(frame);
        }
    }

    fn closed(&mut self, conn: ConnId, _: Now) {
        assert!(self.peers[conn.slot as usize].take().is_some());
    }

    fn output(&mut self, _: ConnId) -> Option<&mut Out> {
        Some(&mut self.out)
    }

    fn sent(&mut self, _: ConnId, _: Now) {}
    fn mail(&mut self, _: CoreId, _: Vec<()>, _: Now) {}
    fn run_timers(&mut self, _: Now) {}

    fn next_wakeup(&self) -> Option<u64> {
        None
    }

    fn end_of_turn(&mut self, _: Now) -> bool {
        let mut script = self.script.lock().unwrap();
        let ids = |slot: usize| ConnId {
            slot: slot as u32,
            generation: 1,
        };
        // The scripted holds always apply to the first connection.
        for reason in std::mem::take(&mut script.holds) {
            let throttle = self.peers[0].as_mut().unwrap();
            throttle.hold(reason, &mut self.counts);
        }
        for reason in std::mem::take(&mut script.releases) {
            let throttle = self.peers[0].as_mut().unwrap();
            if throttle.release(reason, &mut self.counts).delivery_free {
                self.network.resumed.push(ids(0));
            }
        }
        if std::mem::take(&mut script.close) {
            self.network.close.push(ids(0));
        }
        false
    }

    fn shutdown(&mut self) {}
    fn checkpoint(&mut self) {}

    fn is_quiet(&self) -> bool {
        true
    }

    fn take_network(&mut self, into: &mut NetworkIoRequests<()>) {
        into.resumed.append(&mut self.network.resumed);
        into.close.append(&mut self.network.close);
        into.mail.resize_with(1, Vec::new);
    }

    fn stats(&self) -> EngineStats {
        EngineStats::default()
    }
}

struct Stage {
    server: Running<()>,
    script: Arc<Mutex<Script>>,
}

impl Stage {
    fn with(intake: Arc<SharedInboundMemoryState>) -> Self {
        let script = Arc::new(Mutex::new(Script::default()));
        let shared = Arc::clone(&script);
        let server = Running::of(1, 0, intake, move |_| {
            let engine = Told {
                script: Arc::clone(&shared),
                peers: Vec::new(),
                counts: HoldCounts::default(),
                network: NetworkIoRequests::default(),
                out: Out::default(),
            };
            (engine, NoStorage)
        });
        Self { server, script }
    }

    /// Starts a server whose memory limit is barely more than half of one receive buffer.
    fn tight() -> Self {
        Self::with(Server::intake(Mode::Enabled, 10_000, 30_000))
    }

    fn delivered(&self) -> Vec<u8> {
        self.script.lock().unwrap().delivered.clone()
    }

    fn delivers(&self, frames: &[u8]) {
        let deadline = Instant::now() + LIMIT;
        while self.delivered() != frames {
            let came = self.delivered();
            assert!(Instant::now() < deadline, "{came:?}, not {frames:?}");
            std::thread::sleep(Duration::from_millis(1));
        }
        // Wait a little, to verify that no further frames are delivered.
        std::thread::sleep(Duration::from_millis(20));
        assert_eq!(self.delivered(), frames);
    }

    fn release(&self, reason: Reason) {
        self.script.lock().unwrap().releases.push(reason);
        self.server.threads.post.wake(0);
    }

    /// Makes the engine release its oldest retained frames, on the calling thread.
    fn drop_frames(&self, frames: usize) {
        for _ in 0..frames {
            let frame = self.script.lock().unwrap().kept.pop_front();
            drop(frame.expect("a kept frame"));
        }
    }

    fn throttled(&self) -> bool {
        self.server.intake.limiter.is_throttled()
    }

    fn ends_empty(self, client: Client) {
        drop(client);
        let kept = self.script.lock().unwrap().kept.len();
        self.drop_frames(kept);
        eventually("no memory is held", || self.server.retained() == 0);
        // Once no memory is retained, the limiter must stop throttling.
        eventually("reads are free", || !self.throttled());
        self.server.stop();
    }
}

fn frame(kind: u8, reason: u8, name: u8, size: usize) -> Vec<u8> {
    let mut rest = vec![0; size - 10];
    rest[0] = name;
    encode(&[kind, reason], &rest).to_vec()
}

/// Returns every reason for pausing a connection except memory.
fn reasons() -> impl Iterator<Item = (u8, Reason)> {
    (0..)
        .zip(Reason::ALL)
        .filter(|(_, reason)| *reason != Reason::Memory)
}

#[test]
fn two_frames_of_one_root_go_on_whatever_holds_them_and_whatever_clears_first() {
    for (number, reason) in reasons() {
        for memory_first in [false, true] {
            let stage = Stage::tight();
            let mut client = stage.server.connect();
            let both = [frame(KEEP, number, b'a', A), frame(KEEP, NONE, b'b', B)].concat();
            client.0.write_all(&both).unwrap();
            stage.delivers(b"a");
            assert!(stage.throttled(), "{reason:?}");
            assert_eq!(stage.server.retained(), ROOT, "one root for both");
            client.0.write_all(&frame(KEEP, NONE, b'c', A)).unwrap();
            if memory_first {
                // Dropping the first frame frees no memory, because the queued frame keeps the
                // shared receive buffer alive.
                stage.drop_frames(1);
                stage.delivers(b"a");
                assert!(stage.throttled() && stage.server.retained() == ROOT);
                stage.release(reason);
                stage.delivers(b"ab");
                assert!(stage.throttled(), "drained, and not read on");
                stage.drop_frames(1);
            } else {
                stage.release(reason);
                stage.delivers(b"ab");
                assert!(stage.throttled(), "drained, and not read on");
                stage.drop_frames(1);
                stage.delivers(b"ab");
                assert!(stage.throttled());
                stage.drop_frames(1);
            }
            stage.delivers(b"abc");
            stage.ends_empty(client);
        }
    }
}

#[test]
fn a_hold_in_the_middle_of_a_drain_stops_it_there() {
    for (number, reason) in reasons() {
        let stage = Stage::tight();
        let mut client = stage.server.connect();
        let all = [
            frame(KEEP, number, b'a', 5_000),
            frame(KEEP, number, b'b', 5_000),
            frame(KEEP, NONE, b'c', 5_000),
        ];
        client.0.write_all(&all.concat()).unwrap();
        stage.delivers(b"a");
        stage.release(reason);
        stage.delivers(b"ab");
        assert!(stage.throttled());
        stage.release(reason);
        stage.delivers(b"abc");
        stage.ends_empty(client);
    }
}

#[test]
fn a_late_release_of_an_old_hold_leaves_the_newer_one() {
    for (number, reason) in reasons() {
        let stage = Stage::tight();
        let mut client = stage.server.connect();
        let both = [frame(TWICE, number, b'a', A), frame(KEEP, NONE, b'b', B)];
        client.0.write_all(&both.concat()).unwrap();
        stage.delivers(b"a");
        stage.release(reason);
        stage.delivers(b"a");
        stage.release(reason);
        stage.delivers(b"ab");
        stage.ends_empty(client);
    }
}

#[test]
fn an_unfinished_frame_is_read_to_its_end_and_no_further() {
    let stage = Stage::tight();
    let mut first = stage.server.connect();
    let mut second = stage.server.connect();
    // The second connection's partial frame stays below the limit, and the first connection's
    // frames then exceed it.
    let unfinished = frame(KEEP, NONE, b'u', 200_000);
    second.0.write_all(&unfinished[..2_000]).unwrap();
    eventually("the part is there", || stage.server.retained() >= 2_000);
    let both = [frame(KEEP, NONE, b'a', A), frame(KEEP, NONE, b'b', B)];
    first.0.write_all(&both.concat()).unwrap();
    stage.delivers(b"ab");
    assert!(stage.throttled());
    second.0.write_all(&unfinished[2_000..]).unwrap();
    second.0.write_all(&frame(KEEP, NONE, b'v', A)).unwrap();
    stage.delivers(b"abu");
    assert!(stage.throttled());
    stage.drop_frames(3);
    stage.delivers(b"abuv");
    drop(first);
    stage.ends_empty(second);
}

#[test]
fn a_connection_that_ends_with_frames_waiting_keeps_none_of_them() {
    let (number, reason) = reasons().next().unwrap();
    for by_broker in [true, false] {
        let stage = Stage::tight();
        let mut client = stage.server.connect();
        let both = [frame(KEEP, number, b'a', A), frame(KEEP, NONE, b'b', B)];
        client.0.write_all(&both.concat()).unwrap();
        stage.delivers(b"a");
        stage.drop_frames(1);
        assert_eq!(stage.server.retained(), ROOT);
        if by_broker {
            stage.script.lock().unwrap().close = true;
            stage.server.threads.post.wake(0);
        } else {
            // No read detects that the peer has closed, and the frames that it sent earlier must
            // still be delivered.
            client.0.shutdown(std::net::Shutdown::Both).unwrap();
            stage.release(reason);
            stage.delivers(b"ab");
            stage.drop_frames(1);
        }
        eventually("no memory is held", || stage.server.retained() == 0);
        stage.ends_empty(client);
    }
}

#[test]
fn a_peer_that_leaves_while_it_is_held_is_noticed_whatever_holds_it() {
    for (number, reason) in reasons() {
        let stage = Stage::tight();
        let mut client = stage.server.connect();
        let both = [frame(KEEP, number, b'a', A), frame(KEEP, NONE, b'b', B)];
        client.0.write_all(&both.concat()).unwrap();
        stage.delivers(b"a");
        // Send more than the broker reads, so that no read reaches the end of the stream.
        client.0.write_all(&frame(KEEP, NONE, b'c', A)).unwrap();
        drop(client);
        eventually("it is gone", || stage.server.connections() == 0);
        assert_eq!(stage.delivered(), b"a", "{reason:?}");
        let kept = stage.script.lock().unwrap().kept.len();
        stage.drop_frames(kept);
        eventually("no memory is held", || stage.server.retained() == 0);
        stage.server.stop();
    }
}

/// A rate limit suspends the keep-alive timeout of a peer whose keep-alive may still be unread, but
/// not of a peer whose bytes have all been read.
#[test]
fn silence_is_excused_where_a_sign_of_life_may_wait_unseen() {
    let (rate, _) = reasons().find(|(_, r)| *r == Reason::TopicRate).unwrap();
    let stage = Stage::with(Server::intake(Mode::Tracking, 0, 30_000));
    stage.script.lock().unwrap().ahead = true;
    let mut clients: Vec<Client> = (0..5).map(|_| stage.server.connect()).collect();
    for client in &mut clients {
        client.0.write_all(&frame(KEEP, rate, b'a', 100)).unwrap();
    }
    eventually("all are held", || stage.delivered() == [b'a'; 5]);
    let queued = |slot: u32| stage.script.lock().unwrap().queued.get(&slot).copied();
    let excused = |slot: u32| {
        stage
            .script
            .lock()
            .unwrap()
            .excused
            .get(&slot)
            .copied()
            .unwrap_or(0)
    };
    let [_, waiting, hiding, unfinished, full] = &mut clients[..] else {
        panic!("five clients");
    };
    waiting.0.write_all(&frame(KEEP, NONE, b'b', 100)).unwrap();
    hiding.0.write_all(&frame(HIDE, NONE, b'b', 100)).unwrap();
    unfinished
        .0
        .write_all(&frame(KEEP, NONE, b'b', 100)[..50])
        .unwrap();
    // Send exactly enough to fill the read-ahead limit, leaving nothing in the socket.
    full.0.write_all(&frame(KEEP, NONE, b'b', 70_000)).unwrap();
    eventually("they wait", || {
        (1..3).all(|slot| queued(slot) > Some(0)) && queued(4) > Some(65_536)
    });
    let before = excused(4);
    full.0.write_all(&frame(KEEP, NONE, b'c', 100)).unwrap();
    eventually("they are excused", || {
        excused(2) > 2 && excused(3) > 2 && excused(4) > before + 2
    });
    assert_eq!((excused(0), excused(1)), (0, 0), "looked at as often");
    let first = clients.remove(0);
    drop(clients);
    stage.ends_empty(first);
}

#[test]
fn a_change_of_mode_or_limit_is_felt_at_once() {
    type Change = fn(&SharedInboundMemoryState);
    let changes: [Change; 4] = [
        |intake| intake.limiter.set_mode(Mode::Tracking),
        |intake| intake.limiter.set_mode(Mode::Disabled),
        |intake| intake.limiter.set_limit(1 << 20),
        |intake| intake.limiter.set_limit(0),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let stage = Stage::tight();
        let mut client = stage.server.connect();
        let both = [frame(KEEP, NONE, b'a', A), frame(KEEP, NONE, b'b', B)];
        client.0.write_all(&both.concat()).unwrap();
        stage.delivers(b"ab");
        client.0.write_all(&frame(KEEP, NONE, b'c', A)).unwrap();
        stage.delivers(b"ab");
        change(&stage.server.intake);
        stage.delivers(b"abc");
        if index == 1 {
            assert_eq!(stage.server.retained(), ROOT, "new roots are not counted");
        }
        // Restore the limit. The frames that the engine retains exceed it again.
        stage.server.intake.limiter.set_limit(10_000);
        stage.server.intake.limiter.set_mode(Mode::Enabled);
        assert!(stage.throttled());
        client.0.write_all(&frame(KEEP, NONE, b'd', A)).unwrap();
        stage.delivers(b"abc");
        stage.drop_frames(3);
        stage.delivers(b"abcd");
        stage.ends_empty(client);
    }
}

#[test]
fn a_frame_that_stands_still_ends_its_connection_and_only_that() {
    let timeout = Duration::from_millis(1000);
    // If the machine pauses this test, the slow client appears stalled, so the scenario is retried.
    for _ in 0..20 {
        let millis = timeout.as_millis() as u64;
        let server = Server::with(1, 500, Server::intake(Mode::Auto, 64 << 20, millis));
        let mut good = server.connect();
        let mut standing = server.connect();
        standing
            .0
            .write_all(&[0, 0x50, 0, 0, 0, 0, 0, 2, b'e'])
            .unwrap();
        let mut slow = server.connect();
        let whole = encode(&[ECHO, 0], &[1; 20]);
        let mut longest = Duration::ZERO;
        for byte in &whole {
            let before = Instant::now();
            // The write fails if the client paused for too long and was disconnected.
            let _ = slow.0.write_all(&[*byte]);
            std::thread::sleep(Duration::from_millis(50));
            good.call(ECHO, b"here");
            longest = longest.max(before.elapsed());
        }
        assert_eq!(standing.0.read(&mut [0]).unwrap_or(0), 0, "closed");
        // The broker may see a byte slightly late, so require a safety margin.
        if longest < timeout / 2 {
            // The slow frame took longer than the frame timeout in total, but never stalled, so it
            // succeeds.
            assert_eq!(slow.receive().1, [1; 20]);
            assert_eq!(server.intake.closed(), (1, 0));
            server.stop();
            return;
        }
        server.stop();
    }
    panic!("the machine never let this test run for two seconds");
}

#[test]
fn a_frame_has_its_whole_size_at_once_only_well_within_a_limit() {
    let whole = encode(&[ECHO, 0], &vec![3; 5 << 20]);
    let (at_once, by_steps) = (5 << 20..6 << 20, 300_000..2 << 20);
    for (limit, retained) in [
        (64 << 20, at_once),
        (10 << 20, by_steps.clone()),
        (0, by_steps),
    ] {
        let server = Server::with(1, 500, Server::intake(Mode::Enabled, limit, 30_000));
        let mut client = server.connect();
        // Send more than one read returns, and more than the frame's initial buffer holds.
        client.0.write_all(&whole[..600_000]).unwrap();
        eventually("it is read", || server.retained() >= retained.start);
        std::thread::sleep(Duration::from_millis(50));
        assert!(retained.contains(&server.retained()), "limit {limit}");
        client.0.write_all(&whole[600_000..]).unwrap();
        assert_eq!(client.receive().1.len(), 5 << 20);
        server.stop();
    }
}

/// Sends a frame from a thread of its own, because the broker may not read it for a while.
fn send_later(client: &Client, frame: Vec<u8>) -> std::thread::JoinHandle<()> {
    let mut stream = client.0.try_clone().unwrap();
    std::thread::spawn(move || stream.write_all(&frame).unwrap())
}

#[test]
fn a_silent_frame_is_closed_only_for_one_that_needs_its_memory() {
    // Each lane of the pool has space for one frame.
    let server = Server::with(1, 500, Server::intake(Mode::Auto, 20 << 20, 30_000));
    let body = vec![3; 4 << 20];
    let whole = encode(&[ECHO, 0], &body).to_vec();
    let mut silent = Vec::new();
    for (sent, evicted) in [(3 << 20, 0), (6 << 20, 1)] {
        let mut client = server.connect();
        client.0.write_all(&whole[..3 << 20]).unwrap();
        eventually("it is read", || server.retained() >= sent);
        silent.push(client);
        let mut honest = server.connect();
        honest.call(ECHO, &[9; 60_000]);
        assert_eq!(server.intake.closed(), (0, 0), "a small frame fits");
        let mut honest = server.connect();
        let writer = send_later(&honest, whole.clone());
        assert!(honest.receive().1 == body);
        writer.join().unwrap();
        assert_eq!(server.intake.closed(), (0, evicted));
    }
    drop(silent);
    eventually("no memory is held", || server.retained() == 0);
    server.stop();
}

#[test]
fn a_frame_makes_room_if_its_peer_does_not_read_and_not_if_the_disk_is_slow() {
    for (reason, evicted) in [(Reason::OutboundFull, 1), (Reason::PendingBytes, 0)] {
        let stage = Stage::with(Server::intake(Mode::Enabled, 10 << 20, 30_000));
        let (mut held, mut other) = (stage.server.connect(), stage.server.connect());
        let whole = frame(KEEP, NONE, b'a', 4 << 20);
        held.0.write_all(&whole[..1 << 20]).unwrap();
        eventually("it is read", || stage.server.retained() >= 1 << 20);
        stage.script.lock().unwrap().holds.push(reason);
        // A frame that pauses loses the express lane, and needs the memory of the first frame.
        let mut begun = frame(KEEP, NONE, b'b', 4 << 20);
        let rest = begun.split_off(100_000);
        other.0.write_all(&begun).unwrap();
        std::thread::sleep(Duration::from_millis(3 * vela_limiter::frames::TRIAL_MS));
        let writer = send_later(&other, rest);
        if evicted == 0 {
            std::thread::sleep(Duration::from_secs(3));
            stage.delivers(b"");
            stage.script.lock().unwrap().close = true;
            stage.server.threads.post.wake(0);
        }
        stage.delivers(b"b");
        writer.join().unwrap();
        assert_eq!(stage.server.intake.closed(), (0, evicted));
        stage.ends_empty(other);
    }
}

#[test]
fn a_frame_that_a_rate_holds_takes_no_memory_while_there_is_none() {
    let (rate, reason) = reasons().find(|(_, r)| *r == Reason::TopicRate).unwrap();
    let stage = Stage::with(Server::intake(Mode::Enabled, 100_000, 30_000));
    stage.script.lock().unwrap().ahead = true;
    let (mut held, mut other) = (stage.server.connect(), stage.server.connect());
    let next = frame(KEEP, NONE, b'c', 60_000);
    let begun = [&frame(KEEP, rate, b'a', 100), &next[..200]].concat();
    held.0.write_all(&begun).unwrap();
    stage.delivers(b"a");
    other
        .0
        .write_all(&frame(KEEP, NONE, b'b', 150_000))
        .unwrap();
    stage.delivers(b"ab");
    assert!(stage.throttled());
    let before = stage.server.retained();
    held.0.write_all(&next[200..]).unwrap();
    stage.delivers(b"ab");
    assert!(stage.server.retained() <= before);
    // Once the rate limit is lifted, the frame is read to its end, because it can now be passed on.
    stage.release(reason);
    stage.delivers(b"abc");
    assert!(stage.throttled());
    drop(other);
    stage.ends_empty(held);
}

#[test]
fn frames_that_wait_for_admission_do_not_keep_other_connections_unread() {
    let server = Server::with(1, 500, Server::intake(Mode::Enabled, 40 << 20, 30_000));
    let whole = encode(&[ECHO, 0], &vec![3; 5 << 20]);
    let mut silent: Vec<Client> = (0..200).map(|_| server.connect()).collect();
    for client in &mut silent {
        client.0.write_all(&whole[..10_000]).unwrap();
    }
    eventually("they are read", || server.retained() >= 200 * 8000);
    server.intake.limiter.set_limit(1 << 20);
    assert!(server.intake.limiter.is_throttled());
    server.connect().call(ECHO, b"here");
    assert!(server.connections() >= 150, "most still wait");
    server.stop();
}
