#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use std::os::unix::fs::FileExt;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tempfile::NamedTempFile;

use super::*;

/// The size of the test file, which ends within a page.
const LEN: usize = 12 * PIECE + 100;

fn content() -> Vec<u8> {
    Vec::from_iter((0..LEN).map(|n| (n % 251) as u8))
}

/// Runs `test` with a backend and a file that holds [`content`], unless io_uring or direct IO is
/// unavailable.
fn with_file(test: impl AsyncFnOnce(&DirectIoBackend, Rc<BufferedFile>, &NamedTempFile)) {
    let Some((executor, long_reads)) = executor(0) else {
        return;
    };
    let io = DirectIoBackend {
        window: DiskReadLimiter::default(),
        long_reads: Rc::new(long_reads),
        of_consumers: Vec::new(),
    };
    let file = NamedTempFile::new().unwrap();
    file.as_file().write_all_at(&content(), 0).unwrap();
    executor.run(async {
        let Ok(direct) = io.direct(file.reopen().unwrap()) else {
            return;
        };
        io.long_reads.run(test(&io, direct, &file)).await;
    });
}

#[test]
fn any_number_of_wakeups_may_pass_without_a_long_read() {
    with_file(async |io, direct, _| {
        for _ in 0..2 * i32::from(i16::MAX) {
            glommio::spawn_local(async {}).await;
        }
        let read = io.read(&direct, 0, 2 * PIECE).await.unwrap();
        assert!(read == content()[..2 * PIECE]);
    });
}

#[test]
fn idle_periods_leave_no_memory_allocated() {
    let Some((executor, long_reads)) = executor(0) else {
        return;
    };
    executor.run(async { start_heartbeats() });
    let long_reads = Rc::new(long_reads);
    let work_and_rest = |times| {
        for _ in 0..times {
            executor.run(async {
                long_reads.run(sleep(Duration::from_micros(100))).await;
                sleep(Duration::from_millis(1)).await;
            });
        }
    };
    // The executor's tables reach their size first.
    work_and_rest(20);
    let kept = allocation_counter::measure(|| work_and_rest(200)).count_current;
    assert!(kept < 20, "{kept} allocations remain");
}

#[test]
fn concurrent_reads_return_their_bytes_and_end_with_the_file() {
    with_file(async |io, direct, _| {
        let (bytes, direct) = (&content(), &direct);
        let offsets = [
            0,
            5,
            PAGE,
            PAGE + 1,
            PIECE,
            LEN - PIECE,
            LEN - 1,
            LEN,
            2 * LEN,
        ];
        let lens = [
            0,
            1,
            PIECE - 5,
            PIECE,
            PIECE + 1,
            2 * PIECE,
            9 * PIECE,
            20 * PIECE,
        ];
        let check = async |(at, len): (usize, usize)| {
            let read = io.read(direct, at as u64, len).await.unwrap();
            let wanted = &bytes[at.min(LEN)..LEN.min(at + len)];
            assert!(read == wanted, "{len} at {at}");
        };
        let ranges = offsets.into_iter().flat_map(|at| lens.map(|len| (at, len)));
        join_all(ranges.map(check)).await;
    });
}

#[test]
fn an_abandoned_long_read_keeps_its_file_until_its_requests_have_completed() {
    with_file(async |io, direct, _| {
        assert!(io.read(&direct, 0, LEN).now_or_never().is_none());
        assert!(Rc::strong_count(&direct) > 1);
        assert!(io.read(&direct, 0, LEN).await.unwrap() == content());
        while Rc::strong_count(&direct) > 1 {
            sleep(Duration::from_millis(1)).await;
        }
    });
}

#[test]
fn a_failed_read_has_the_error_of_the_kernel() {
    with_file(async |io, _, file| {
        let write_only = File::options().write(true).open(file).unwrap();
        let write_only = io.direct(write_only).unwrap();
        for len in [PAGE, LEN] {
            let error = io.read(&write_only, 0, len).await.unwrap_err();
            assert_eq!(error.raw_os_error(), Some(libc::EBADF));
        }
    });
}
