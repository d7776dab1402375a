//! Invariant checks, for conditions that must hold regardless of client input and file contents.
//!
//! Under test, or with debug assertions, a violated invariant panics. Otherwise the broker logs the
//! violation once per call site and counts it in `vela_invariant_broken_total`. The caller then
//! fails the request or the shard, so a violation is never reported as a success. Bad input is not
//! a violated invariant, and has its own errors.

use std::fmt::Arguments;
use std::panic::Location;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The environment variable that `tests/isolation/run` sets to make violations panic even without
/// debug assertions.
const UNDER_TEST: &str = "_VELA_UNDER_TEST";

static BROKEN: AtomicU64 = AtomicU64::new(0);

/// Returns the number of invariant violations since the process started.
pub fn broken_total() -> u64 {
    BROKEN.load(Ordering::Relaxed)
}

/// Checks a condition that only a bug can break, and returns whether it holds. The text is formatted only if it does
/// not: `if !invariant!(a <= b, "{a} is beyond {b}") { return Err(..) }`.
#[macro_export]
macro_rules! invariant {
    ($holds:expr, $($text:tt)+) => {
        match $holds {
            true => true,
            false => {
                $crate::invariant::broken!($($text)+);
                false
            }
        }
    };
}

/// Reports an invariant violation in a branch that only a bug can reach:
/// `broken!("shard {number} has no log")`.
#[macro_export]
macro_rules! broken {
    ($($text:tt)+) => {{
        static LOGGED: ::std::sync::atomic::AtomicBool = ::std::sync::atomic::AtomicBool::new(false);
        $crate::invariant::report(&LOGGED, ::std::format_args!($($text)+));
    }};
}

/// Subtracts an amount from a counter that must include it: `subtract!(self.bytes, block.len(),
/// "bytes of the cache")`. An underflow is reported as an invariant violation, and sets the counter
/// to 0.
#[macro_export]
macro_rules! subtract {
    ($count:expr, $part:expr, $what:literal) => {{
        let (count, part) = ($count, $part);
        $crate::invariant::invariant!(part <= count, "{part} is taken off {count} {}", $what);
        $count = count.saturating_sub(part);
    }};
}

pub use crate::{broken, invariant, subtract};

/// Implements [`broken!`]. `logged` is the call site's flag that records whether it has already
/// logged a violation.
#[cold]
#[inline(never)]
#[track_caller]
#[allow(clippy::panic, reason = "only under test")]
pub fn report(logged: &AtomicBool, text: Arguments<'_>) {
    if cfg!(debug_assertions) || std::env::var_os(UNDER_TEST).is_some() {
        panic!("broken invariant: {text}");
    }
    count(logged, Location::caller(), text);
}

fn count(logged: &AtomicBool, place: &Location<'_>, text: Arguments<'_>) {
    BROKEN.fetch_add(1, Ordering::Relaxed);
    if !logged.swap(true, Ordering::Relaxed) {
        tracing::error!(%place, "broken invariant, a bug in Vela: {text}; please report it. Further violations at this location are only counted");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]
    use super::*;
    use std::io::Write;
    use std::sync::{Arc, Mutex};

    #[test]
    fn a_condition_that_holds_is_true_and_makes_no_text() {
        let text = || -> u32 { panic!("the text was made") };
        assert!(invariant!(1 < 2, "{}", text()));
    }

    #[test]
    #[should_panic(expected = "broken invariant: 3 is beyond 2")]
    fn a_broken_one_panics_with_its_values() {
        let (a, b) = (3, 2);
        let _ = invariant!(a <= b, "{a} is beyond {b}");
    }

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_release_counts_each_and_logs_the_first_of_a_place() {
        let lines = Lines::default();
        let writer = lines.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_writer(move || writer.clone())
            .finish();
        let before = broken_total();
        tracing::subscriber::with_default(subscriber, || {
            let logged = AtomicBool::new(false);
            for n in 7..10 {
                count(&logged, Location::caller(), format_args!("{n} is odd"));
            }
        });
        assert_eq!(broken_total() - before, 3);
        let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        assert_eq!(text.lines().count(), 1, "{text}");
        assert!(
            text.contains("7 is odd") && text.contains("invariant.rs:"),
            "{text}"
        );
    }
}
