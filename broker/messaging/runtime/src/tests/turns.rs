//! Tests that drive a core's event loop manually, one iteration (turn) at a time.

use super::echo::*;
use super::network::eventually;
use crate::clock::MonotonicClock;
use crate::conn::NextSocketReadTrigger;
use crate::connection_limits::{ConnectionLimitConfig, ConnectionLimiter};
use crate::contract::{ConnectionOutput, PerCoreBrokerEngine};
use crate::core::{CpuCoreStartParams, PerCoreEventLoop};
use crate::floods::FloodHistory;
use crate::post::{AcceptedSocket, CpuCoreMailboxes};
use crate::reactor::{Reactor, ReactorKind};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;
use vela_limiter::Mode;

/// Returns a core and a connected client. The core has accepted the connection under key 0, but has
/// not read from it.
fn with_client(kind: ReactorKind) -> (PerCoreEventLoop<Echo, NoStorage>, Client) {
    let (mut core, post) = core(kind);
    let client = connect(&mut core, &post);
    (core, client)
}

type EchoPost = CpuCoreMailboxes<<Echo as PerCoreBrokerEngine>::Message>;

fn core(kind: ReactorKind) -> (PerCoreEventLoop<Echo, NoStorage>, Arc<EchoPost>) {
    let post = Arc::new(CpuCoreMailboxes::new(1));
    let setup = CpuCoreStartParams {
        id: 0,
        clock: MonotonicClock::start(),
        tick_us: Some(500),
        intake: Server::intake(Mode::Tracking, 0, 30_000),
        metrics: Arc::default(),
    };
    let reactor = Reactor::new(kind).unwrap();
    let core = PerCoreEventLoop::new(
        setup,
        Arc::clone(&post),
        reactor,
        Echo::new(0, 1),
        NoStorage,
    );
    (core, post)
}

fn connect(core: &mut PerCoreEventLoop<Echo, NoStorage>, post: &EchoPost) -> Client {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    client.set_read_timeout(Some(LIMIT)).unwrap();
    let (socket, peer) = listener.accept().unwrap();
    let connection_limits = Arc::new(ConnectionLimiter::default());
    let ticket = connection_limits
        .admit(peer.ip(), ConnectionLimitConfig::default())
        .unwrap();
    let accepted = AcceptedSocket {
        socket: Arc::new(socket),
        pending: None,
        tls: None,
        is_internal: false,
        peer,
        local: peer,
        ticket,
    };
    assert!(post.send_socket(0, accepted).is_ok());
    core.turn();
    Client(client)
}

#[test]
fn a_read_learns_the_size_of_frames() {
    for kind in [ReactorKind::Uring, ReactorKind::Epoll] {
        let (mut core, mut client) = with_client(kind);
        let portion = |core: &PerCoreEventLoop<Echo, NoStorage>| core.conns[0].portion.bytes(true);
        assert_eq!(portion(&core), 256 * 1024, "nothing is known yet");
        let frame = encode(&[ECHO, 0], &[1; 90]);
        client.0.write_all(&frame.repeat(200)).unwrap();
        eventually("all of it is read", || {
            core.turn_after(Duration::from_millis(10));
            core.engine.frames == 200
        });
        assert_eq!(portion(&core), 32 * 1024, "small frames");
    }
}

/// Sends distinct frames, one per loop iteration, until the core reads with `MSG_PEEK`. Returns the
/// updated count of sent frames.
fn until_peeked(
    core: &mut PerCoreEventLoop<Echo, NoStorage>,
    client: &mut Client,
    mut sent: u8,
) -> u8 {
    client.0.set_nodelay(true).unwrap();
    eventually("a tick peeks", || {
        for _ in 0..100 {
            sent = sent.wrapping_add(1);
            let payload = vec![sent; usize::from(sent)];
            let before = core.engine.frames;
            client.0.write_all(&encode(&[ECHO, 0], &payload)).unwrap();
            while core.engine.frames == before {
                core.turn_after(Duration::from_micros(100));
            }
            assert_eq!(client.receive().1, payload);
            if core.conns[0].peeked > 0 {
                return true;
            }
        }
        false
    });
    sent
}

#[test]
fn bytes_that_were_peeked_at_count_once_whatever_follows() {
    for kind in [ReactorKind::Uring, ReactorKind::Epoll] {
        let (mut core, mut client) = with_client(kind);
        // Peeked bytes are not read again by further ticks.
        let mut sent = 0;
        for _ in 0..20 {
            sent = until_peeked(&mut core, &mut client, sent);
            assert!(!core.conns[0].has_unread());
        }
        // Peeked bytes are followed by a large frame, which is read directly into its own buffer.
        let (large, before) = (vec![7; 40_000], core.engine.frames);
        client.0.write_all(&encode(&[ECHO, 0], &large)).unwrap();
        eventually("it is read", || {
            core.turn_after(Duration::from_millis(1));
            core.engine.frames > before
        });
        assert_eq!(client.receive().1, large);
        // Peeked bytes are discarded when the connection goes idle.
        until_peeked(&mut core, &mut client, sent);
        eventually("the socket is armed", || {
            core.turn_after(Duration::from_millis(1));
            core.conns[0].reading == NextSocketReadTrigger::Armed
        });
        assert!(!core.conns[0].has_unread() && core.conns[0].peeked == 0);
        // Closing a connection with peeked bytes must not reset it.
        until_peeked(&mut core, &mut client, sent);
        core.drop_conn(0, MonotonicClock::at(core.clock.us()));
        assert_eq!(client.0.read(&mut [0]).unwrap(), 0);
    }
}

#[test]
fn a_turn_reads_all_who_send_little_and_some_of_the_large_frames() {
    const FLOODS: usize = 200;
    let (mut core, post) = core(ReactorKind::Uring);
    let mut clients: Vec<Client> = (0..=FLOODS).map(|_| connect(&mut core, &post)).collect();
    // Each high-volume client sends only part of one frame, small enough to fit in its socket
    // buffer.
    let flood = encode(&[ECHO, 0], &vec![1; 200_000]);
    let (mut quiet, mut floods) = (clients.pop().unwrap(), clients);
    for (key, client) in floods.iter_mut().enumerate() {
        client.0.write_all(&flood[..1000]).unwrap();
        while core.conns[key].decoder.announced().is_none() {
            core.turn_after(Duration::from_millis(1));
        }
    }
    eventually("all wait for more", || {
        core.turn_after(Duration::from_millis(1));
        core.conns
            .iter()
            .all(|(_, conn)| conn.reading == NextSocketReadTrigger::Armed)
    });
    for client in &mut floods {
        client.0.write_all(&flood[1000..60_000]).unwrap();
    }
    quiet.0.write_all(&encode(&[ECHO, 0], b"me")).unwrap();
    eventually("all have something to read", || {
        core.reactor.wait(Some(Duration::ZERO), &mut core.ready);
        core.ready.len() > FLOODS
    });
    let unread = |core: &PerCoreEventLoop<Echo, NoStorage>| {
        let conns = core.conns.iter();
        conns.filter(|(_, conn)| conn.has_unread()).count()
    };
    core.turn();
    assert_eq!(quiet.receive().1, b"me");
    assert!(
        core.queues.due_bulk.len() > FLOODS / 4,
        "{}",
        core.queues.due_bulk.len()
    );
    // Each loop iteration reads at least one connection.
    for _ in 0..10 * FLOODS {
        core.turn_after(Duration::ZERO);
    }
    assert_eq!(unread(&core), 0);
}

#[test]
fn a_full_window_lets_small_frames_pass_and_one_large_frame_after_a_rest() {
    let (mut core, post) = core(ReactorKind::Uring);
    let [mut flood, mut quiet] = [(); 2].map(|()| connect(&mut core, &post));
    let large = encode(&[ECHO, 0], &vec![1; 40_000]);
    core.engine.window_frames = Some(0);
    core.conns[0].flood = FloodHistory::restless();
    flood.0.write_all(&encode(&[ECHO, 0], &[1; 2000])).unwrap();
    eventually("the flood waits for the window", || {
        core.turn_after(Duration::from_millis(1));
        core.conns[0].reading == NextSocketReadTrigger::Flooding
    });
    for (frames, frame) in (1..).zip([encode(&[ECHO, 0], b"small"), large]) {
        quiet.0.write_all(&frame).unwrap();
        eventually("the frame passes", || {
            core.turn_after(Duration::from_millis(1));
            core.engine.frames == frames
        });
    }
    assert_eq!(quiet.receive().1, b"small");
    assert_eq!(quiet.receive().1.len(), 40_000);
    assert_eq!(core.conns[0].reading, NextSocketReadTrigger::Flooding);
    core.engine.window_frames = Some(3);
    eventually("the flood has its turn", || {
        core.turn_after(Duration::from_millis(1));
        core.engine.frames == 3
    });
    assert_eq!(flood.receive().1.len(), 2000);
}

#[test]
fn a_turn_is_good_for_a_whole_frame_and_a_silent_one_delays_the_next_only_briefly() {
    let (mut core, post) = core(ReactorKind::Uring);
    let mut floods = [(); 2].map(|()| connect(&mut core, &post));
    let large = encode(&[ECHO, 0], &[1; 6000]);
    core.engine.window_frames = Some(0);
    for (key, flood) in floods.iter_mut().enumerate() {
        core.conns[key].flood = FloodHistory::restless();
        flood.0.write_all(&large[..3000]).unwrap();
        eventually("the flood waits for the window", || {
            core.turn_after(Duration::from_millis(1));
            core.conns[key].reading == NextSocketReadTrigger::Flooding
        });
    }
    core.engine.window_frames = Some(1);
    core.turn();
    assert_eq!(core.conns[0].decoder.arrived(), Some(2996));
    assert_eq!(core.conns[1].reading, NextSocketReadTrigger::Flooding);
    assert!(core.queues.floods.due_ms().is_some());
    eventually("the second has its turn", || {
        core.turn_after(Duration::from_millis(1));
        core.conns[1].decoder.arrived() == Some(2996)
    });
    core.engine.window_frames = Some(0);
    for flood in &mut floods {
        flood.0.write_all(&large[3000..]).unwrap();
    }
    eventually("both frames pass the full window", || {
        core.turn_after(Duration::from_millis(1));
        core.engine.frames == 2
    });
}

#[test]
fn a_frame_that_needs_several_reads_does_not_wait_for_all_connections_each_time() {
    let (mut core, mut client) = with_client(ReactorKind::Uring);
    let frame = encode(&[ECHO, 0], &vec![1; 100_000]);
    client.0.write_all(&frame[..10_000]).unwrap();
    eventually("the frame has begun", || {
        core.turn_after(Duration::from_millis(1));
        let conn = &core.conns[0];
        conn.decoder.arrived() == Some(9996) && conn.reading == NextSocketReadTrigger::Armed
    });
    for (is_behind, queued) in [(false, (1, 0)), (true, (1, 1))] {
        (core.queues.is_behind, core.conns[0].reading) = (is_behind, NextSocketReadTrigger::Held);
        core.wake(0);
        assert_eq!((core.queues.due.len(), core.queues.due_bulk.len()), queued);
    }
}

#[test]
fn who_sends_little_is_answered_before_a_large_frame_is_read() {
    let (mut core, post) = core(ReactorKind::Uring);
    let [mut flood, mut quiet] = [(); 2].map(|()| connect(&mut core, &post));
    let large = encode(&[ECHO, 0], &vec![1; 140_000]);
    let mut at = 0;
    for part in large[..139_000].chunks(10_000) {
        flood.0.write_all(part).unwrap();
        at += part.len();
        eventually("the part is read", || {
            core.turn_after(Duration::from_millis(1));
            core.conns[0].decoder.arrived() == Some(at - 4)
        });
    }
    eventually("both wait for more", || {
        core.turn_after(Duration::from_millis(1));
        core.conns
            .iter()
            .all(|(_, conn)| conn.reading == NextSocketReadTrigger::Armed)
    });
    flood.0.write_all(&large[at..]).unwrap();
    quiet.0.write_all(&encode(&[ECHO, 0], b"me")).unwrap();
    eventually("both have something to read", || {
        core.reactor.wait(Some(Duration::ZERO), &mut core.ready);
        core.ready.len() == 2
    });
    core.turn();
    assert_eq!(core.engine.frames_when_sent.first(), Some(&1));
    assert_eq!(core.engine.frames, 2);
    assert_eq!(quiet.receive().1, b"me");
}

#[test]
fn doomed_connections_are_dropped_a_few_in_each_turn() {
    const DOOMED: usize = 200;
    let (mut core, post) = core(ReactorKind::Uring);
    let mut clients: Vec<Client> = (0..=DOOMED).map(|_| connect(&mut core, &post)).collect();
    for key in (0..DOOMED).chain(0..DOOMED) {
        core.close_later(key);
    }
    assert_eq!(core.queues.closing.len(), DOOMED);
    core.turn();
    assert!((DOOMED / 4..=DOOMED).contains(&core.conns.len()));
    for _ in 0..DOOMED {
        core.turn();
    }
    assert_eq!(core.conns.len(), 1);
    assert_eq!(clients[DOOMED - 1].0.read(&mut [0]).unwrap(), 0);
}

#[test]
fn a_connection_that_is_named_twice_sends_its_output_once() {
    for kind in [ReactorKind::Uring, ReactorKind::Epoll] {
        let (mut core, mut client) = with_client(kind);
        let id = core.conns[0].id.unwrap();
        for text in [b"once", b"more"] {
            core.engine.answer(id, encode(&[ECHO, 0], text));
            core.flush_all([id, id].into_iter(), MonotonicClock::at(core.clock.us()));
            assert_eq!(core.engine.output(id).unwrap().queued(), 0);
        }
        assert_eq!(client.receive().1, b"once");
        assert_eq!(client.receive().1, b"more");
        core.engine.answer(id, encode(&[ECHO, 0], b"end"));
        core.flush_all([id].into_iter(), MonotonicClock::at(core.clock.us()));
        assert_eq!(client.receive().1, b"end");
    }
}
