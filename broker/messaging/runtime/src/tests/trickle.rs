//! Tests frames that arrive a few bytes at a time, and peers that disconnect while their connection
//! is not being read.

use super::echo::*;
use super::network::eventually;
use std::io::{Read, Write};
use std::sync::atomic::Ordering;
use std::time::Duration;
use vela_limiter::Mode;

fn trickles(server: &Server) -> u64 {
    server.intake.trickles.load(Ordering::Relaxed)
}

/// Sends single bytes of a frame until the broker raises the socket's low-water mark. Returns the
/// number of bytes sent.
fn trickle(server: &Server, client: &mut Client, whole: &[u8]) -> usize {
    let before = trickles(server);
    let mut sent = 20;
    client.0.write_all(&whole[..sent]).unwrap();
    eventually("the broker sees that it trickles", || {
        if sent < whole.len() - 1000 {
            client.0.write_all(&whole[sent..=sent]).unwrap();
            sent += 1;
        }
        trickles(server) > before
    });
    sent
}

#[test]
fn a_frame_that_trickles_comes_whole_and_what_follows_it_at_once() {
    for tick_us in [0, 500] {
        let server = Server::start(1, tick_us);
        let mut client = server.connect();
        let body: Vec<u8> = (0..200_000_u32).map(|n| n as u8).collect();
        let whole = encode(&[ECHO, 0], &body);
        let sent = trickle(&server, &mut client, &whole);
        client.0.write_all(&whole[sent..]).unwrap();
        assert!(client.receive().1 == body);
        // A frame smaller than the previous low-water mark is still read.
        client.call(ECHO, b"a");
        // Now test a frame whose remaining bytes are fewer than the maximum low-water mark.
        let whole = encode(&[ECHO, 0], &body[..3000]);
        let sent = trickle(&server, &mut client, &whole);
        for byte in &whole[sent..] {
            client.0.write_all(&[*byte]).unwrap();
        }
        assert!(client.receive().1 == body[..3000]);
        client.call(ECHO, b"b");
        server.stop();
    }
}

#[test]
fn a_trickling_frame_that_ends_is_noticed() {
    let server = Server::with(1, 500, Server::intake(Mode::Auto, 64 << 20, 2_000));
    let whole = encode(&[ECHO, 0], &[1; 200_000]);
    let mut standing = server.connect();
    trickle(&server, &mut standing, &whole);
    let mut leaving = server.connect();
    trickle(&server, &mut leaving, &whole);
    drop(leaving);
    assert_eq!(standing.0.read(&mut [0]).unwrap_or(0), 0, "closed");
    eventually("both are gone", || server.connections() == 0);
    eventually("no memory is held", || server.retained() == 0);
    server.stop();
}

/// Every frame in a pool has been granted its first part, and the pool cannot grant any frame the
/// rest. The last rejected request must wake one frame, which may then continue.
#[test]
fn a_pool_that_all_wait_for_goes_on() {
    // Frames of 1 MiB use a pool of 1152 KiB, so after five first parts, no frame's remainder fits.
    let server = Server::with(1, 500, Server::intake(Mode::Auto, 6 << 20, 600_000));
    let body = vec![5; 1 << 20];
    let whole = encode(&[ECHO, 0], &body);
    let part = 130 * 1024;
    let mut clients: Vec<Client> = (0..5).map(|_| server.connect()).collect();
    for client in &mut clients {
        client.0.write_all(&whole[..40 * 1024]).unwrap();
    }
    eventually("all have begun", || server.retained() >= 5 * 40 * 1024);
    for client in &mut clients {
        client.0.write_all(&whole[40 * 1024..part]).unwrap();
    }
    let writers: Vec<_> = clients
        .iter()
        .map(|client| {
            let (mut stream, whole) = (client.0.try_clone().unwrap(), whole.clone());
            std::thread::spawn(move || stream.write_all(&whole[part..]))
        })
        .collect();
    for client in &mut clients {
        assert!(client.receive().1 == body);
    }
    for writer in writers {
        writer.join().unwrap().unwrap();
    }
    assert_eq!(server.intake.closed(), (0, 0));
    drop(clients);
    eventually("no memory is held", || server.retained() == 0);
    server.stop();
}

/// A connection whose frame is waiting for memory is not read, but its peer's disconnect is still
/// detected.
#[test]
fn one_that_leaves_while_memory_holds_it_is_noticed() {
    let server = Server::with(1, 500, Server::intake(Mode::Auto, 2 << 20, 600_000));
    let whole = encode(&[ECHO, 0], &vec![5; 1 << 20]);
    let mut first = server.connect();
    first.0.write_all(&whole[..900 * 1024]).unwrap();
    eventually("it is read", || server.retained() >= 900 * 1024);
    let mut others: Vec<Client> = (0..4).map(|_| server.connect()).collect();
    for other in &mut others {
        // Send few enough bytes to fit in the socket buffer. Otherwise the end of the stream would
        // be stuck behind unsent bytes.
        other.0.write_all(&whole[..40 * 1024]).unwrap();
    }
    eventually("they wait", || server.intake.held() >= 3);
    // Keep the first connection sending at the required rate, so that no connection is evicted.
    let mut stream = first.0.try_clone().unwrap();
    let rest = whole.clone();
    let beat = std::thread::spawn(move || {
        for piece in rest[900 * 1024..rest.len() - 10].chunks(1024) {
            if stream.write_all(piece).is_err() {
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    drop(others);
    eventually("the others are gone", || server.connections() == 1);
    beat.join().unwrap();
    drop(first);
    eventually("no memory is held", || server.retained() == 0);
    server.stop();
}

#[test]
fn a_large_frame_does_not_keep_the_pool_of_the_small_one_before_it() {
    let server = Server::with(1, 500, Server::intake(Mode::Auto, 10 << 20, 600_000));
    let [small, large] = [12_000, 4 << 20].map(|size| encode(&[ECHO, 0], &vec![5; size]));
    let (mut slow, mut other) = (server.connect(), server.connect());
    let send_in_two_parts = |client: &mut Client, next: &[u8]| {
        client.0.write_all(&small[..10_000]).unwrap();
        // If the broker reads both parts at once, the test still passes, but does not cover the
        // intended case.
        std::thread::sleep(Duration::from_millis(50));
        client
            .0
            .write_all(&[&small[10_000..], next].concat())
            .unwrap();
        assert_eq!(client.receive().1.len(), 12_000);
    };
    (0..20).for_each(|_| slow.call(ECHO, &[1; 50_000]));
    send_in_two_parts(&mut slow, &large[..14_000]);
    slow.0.write_all(&large[14_000..1 << 20]).unwrap();
    eventually("it is read", || server.retained() >= 1 << 20);
    send_in_two_parts(&mut other, &[]);
    assert_eq!(server.intake.closed(), (0, 0));
    server.stop();
}
