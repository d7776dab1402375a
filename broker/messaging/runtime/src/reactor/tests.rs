//! Tests that the io_uring and epoll reactors behave identically.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic)]

use super::*;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::Instant;

const SOON: Option<Duration> = Some(Duration::from_secs(10));

fn both(test: impl Fn(Reactor)) {
    for kind in [ReactorKind::Uring, ReactorKind::Epoll] {
        test(Reactor::new(kind).unwrap());
    }
}

fn ready(reactor: &mut Reactor, time: Option<Duration>) -> Vec<ReactorEvent> {
    let mut ready = Vec::new();
    reactor.wait(time, &mut ready);
    ready
}

#[test]
fn a_write_that_is_submitted_needs_no_wait() {
    let mut reactor = Reactor::new(ReactorKind::Uring).unwrap();
    let (ours, mut theirs) = UnixStream::pair().unwrap();
    theirs.set_read_timeout(SOON).unwrap();
    let write = BlockFileWriteRequest {
        seq: 5,
        file: std::sync::Arc::new(ours),
        offset: 0,
        bytes: bytes::Bytes::from_static(b"block"),
    };
    reactor.write(2, write);
    reactor.submit();
    theirs.read_exact(&mut [0; 5]).unwrap();
    let wrote = ReactorEvent::Wrote {
        shard: 2,
        seq: 5,
        result: Ok(true),
    };
    assert_eq!(ready(&mut reactor, SOON), [wrote]);
}

#[test]
fn a_write_that_fails_has_the_error_of_the_kernel() {
    let mut reactor = Reactor::new(ReactorKind::Uring).unwrap();
    let full = std::fs::File::options().write(true).open("/dev/full");
    let write = BlockFileWriteRequest {
        seq: 5,
        file: std::sync::Arc::new(full.unwrap()),
        offset: 0,
        bytes: bytes::Bytes::from_static(b"block"),
    };
    reactor.write(2, write);
    let wrote = ReactorEvent::Wrote {
        shard: 2,
        seq: 5,
        result: Err(libc::ENOSPC),
    };
    assert_eq!(ready(&mut reactor, SOON), [wrote]);
}

#[test]
fn an_armed_socket_is_told_once_for_each_time_it_was_armed() {
    both(|mut reactor| {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let token = SocketToken::new(7, 3);
        reactor.arm_read(token, ours.as_fd());
        assert!(ready(&mut reactor, Some(Duration::ZERO)).is_empty());
        theirs.write_all(b"x").unwrap();
        assert_eq!(ready(&mut reactor, SOON), [ReactorEvent::Read(token)]);
        assert!(ready(&mut reactor, Some(Duration::from_millis(1))).is_empty());
        reactor.arm_read(token, ours.as_fd());
        assert_eq!(ready(&mut reactor, SOON), [ReactorEvent::Read(token)]);
        reactor.arm_write(token, ours.as_fd());
        assert_eq!(ready(&mut reactor, SOON), [ReactorEvent::Write(token)]);
        // End of stream counts as readable.
        (&ours).read_exact(&mut [0]).unwrap();
        reactor.arm_read(token, ours.as_fd());
        drop(theirs);
        assert_eq!(ready(&mut reactor, SOON), [ReactorEvent::Read(token)]);
    });
}

#[test]
fn a_place_that_is_taken_again_has_a_token_of_its_own() {
    both(|mut reactor| {
        for incarnation in 0..3 {
            let (ours, mut theirs) = UnixStream::pair().unwrap();
            let token = SocketToken::new(1, incarnation);
            reactor.arm_read(token, ours.as_fd());
            theirs.write_all(b"x").unwrap();
            assert_eq!(ready(&mut reactor, SOON), [ReactorEvent::Read(token)]);
        }
    });
}

#[test]
fn the_bell_ends_a_sleep_from_any_thread_and_is_heard_once() {
    both(|mut reactor| {
        let bell = reactor.bell();
        let ringing = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(20));
            bell.ring();
        });
        let start = Instant::now();
        assert!(ready(&mut reactor, SOON).is_empty());
        assert!(start.elapsed() < Duration::from_secs(5));
        ringing.join().unwrap();
        let start = Instant::now();
        assert!(ready(&mut reactor, Some(Duration::from_millis(5))).is_empty());
        assert!(start.elapsed() >= Duration::from_millis(5));
    });
}

#[test]
fn a_batch_says_of_each_call_what_came_of_it() {
    both(|mut reactor| {
        let (full, _full) = UnixStream::pair().unwrap();
        let (empty, _empty) = UnixStream::pair().unwrap();
        let (ended, other) = UnixStream::pair().unwrap();
        drop(other);
        let (mut sends, mut receives) = UnixStream::pair().unwrap();
        sends.write_all(&[5; 100]).unwrap();
        (&_full).write_all(&vec![9; 2 * SLOT]).unwrap();
        let mut calls = SocketCallBatch::default();
        calls.receive(0, full.as_fd(), SocketOperation::Receive, SLOT);
        calls.receive(1, empty.as_fd(), SocketOperation::Receive, SLOT);
        calls.receive(2, ended.as_fd(), SocketOperation::Receive, SLOT);
        calls.receive(3, receives.as_fd(), SocketOperation::Receive, 60);
        calls.send(4, receives.as_fd(), |slot| {
            slot[..3].copy_from_slice(b"abc");
            3
        });
        calls.send(5, ended.as_fd(), |_| 1);
        reactor.execute_batch(&mut calls);
        let found: Vec<_> = calls
            .outcomes()
            .map(|done| (done.key, done.result, done.bytes.first().copied()))
            .collect();
        use rustix::io::Errno;
        assert_eq!(
            found,
            [
                (0, Ok(SLOT), Some(9)),
                (1, Err(Errno::AGAIN), None),
                (2, Ok(0), None),
                (3, Ok(60), Some(5)),
                (4, Ok(3), Some(b'a')),
                (5, Err(Errno::PIPE), None),
            ]
        );
        let mut answer = [0; 3];
        sends.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, b"abc");
        receives.read_exact(&mut [0; 40]).unwrap();
        calls.clear();
        assert!(calls.is_empty());
    });
}

#[test]
fn a_full_batch_and_more_armed_sockets_than_a_ring_has_entries() {
    both(|mut reactor| {
        let pairs: Vec<_> = (0..700).map(|_| UnixStream::pair().unwrap()).collect();
        for (key, (ours, _)) in pairs.iter().enumerate() {
            reactor.arm_read(SocketToken::new(key, 0), ours.as_fd());
        }
        let mut calls = SocketCallBatch::default();
        for (key, (_, theirs)) in pairs.iter().enumerate() {
            calls.send(key, theirs.as_fd(), |slot| {
                slot[0] = 1;
                1
            });
            if calls.is_full() {
                reactor.execute_batch(&mut calls);
                assert!(calls.outcomes().all(|done| done.result == Ok(1)));
                calls.clear();
            }
        }
        reactor.execute_batch(&mut calls);
        let mut found = Vec::new();
        while found.len() < pairs.len() {
            reactor.wait(SOON, &mut found);
        }
        let mut keys: Vec<u32> = found
            .iter()
            .map(|ready| match ready {
                ReactorEvent::Read(token) => token.key,
                other => panic!("{other:?}"),
            })
            .collect();
        keys.sort_unstable();
        assert!(keys.into_iter().eq(0..700));
    });
}
