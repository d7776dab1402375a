//! A core that the test turns by hand, with one connection.

use super::echo::*;
use super::network::eventually;
use crate::runtime::clock::Clock;
use crate::runtime::connection_limits::{ConnectionLimits, Limits};
use crate::runtime::contract::{CoreEngine, Output};
use crate::runtime::core::{Core, Setup};
use crate::runtime::post::{Accepted, Post};
use crate::runtime::reactor::{Kind, Reactor};
use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;
use vela_limiter::Mode;

/// The core has taken the connection, whose key is 0, and read nothing yet.
fn with_client(kind: Kind) -> (Core<Echo, NoStorage>, Client) {
    let post = Arc::new(Post::new(1));
    let setup = Setup {
        id: 0,
        clock: Clock::start(),
        tick_us: 500,
        intake: Server::intake(Mode::Tracking, 0, 30_000),
        figures: Arc::default(),
    };
    let reactor = Reactor::new(kind).unwrap();
    let mut core = Core::new(
        setup,
        Arc::clone(&post),
        reactor,
        Echo::new(0, 1),
        NoStorage,
    );
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    client.set_read_timeout(Some(LIMIT)).unwrap();
    let (socket, peer) = listener.accept().unwrap();
    let connection_limits = Arc::new(ConnectionLimits::default());
    let ticket = connection_limits
        .admit(peer.ip(), Limits::default())
        .unwrap();
    let accepted = Accepted {
        socket: Arc::new(socket),
        pending: None,
        tls: None,
        peer,
        local: peer,
        ticket,
    };
    assert!(post.send_socket(0, accepted).is_ok());
    core.turn();
    (core, Client(client))
}

#[test]
fn a_read_learns_the_size_of_frames() {
    for kind in [Kind::Uring, Kind::Epoll] {
        let (mut core, mut client) = with_client(kind);
        let portion = |core: &Core<Echo, NoStorage>| core.conns[0].portion.bytes(true);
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

#[test]
fn a_connection_that_is_named_twice_sends_its_output_once() {
    for kind in [Kind::Uring, Kind::Epoll] {
        let (mut core, mut client) = with_client(kind);
        let id = core.conns[0].id.unwrap();
        for text in [b"once", b"more"] {
            core.engine.answer(id, encode(&[ECHO, 0], text));
            core.flush_all([id, id].into_iter(), Clock::at(core.clock.us()));
            assert_eq!(core.engine.output(id).unwrap().queued(), 0);
        }
        assert_eq!(client.receive().1, b"once");
        assert_eq!(client.receive().1, b"more");
        core.engine.answer(id, encode(&[ECHO, 0], b"end"));
        core.flush_all([id].into_iter(), Clock::at(core.clock.us()));
        assert_eq!(client.receive().1, b"end");
    }
}
