//! Tests that the engine, the codec and the limiter do no I/O, read no clock, draw no random number
//! and take no lock.

use std::path::{Path, PathBuf};

/// Identifiers that must not appear in those crates' sources. Crate names such as `tokio` forbid
/// the whole crate.
const FORBIDDEN: [&str; 24] = [
    "glommio",
    "tokio",
    "async_std",
    "Instant::now",
    "SystemTime::now",
    "time::Instant",
    "chrono::",
    "std::fs",
    "fs::File",
    "std::process",
    "std::env::",
    "TcpStream",
    "TcpListener",
    "UdpSocket",
    "UnixStream",
    "thread::",
    "Mutex",
    "RwLock",
    "Condvar",
    "rand::",
    "getrandom",
    "RandomState",
    "HashMap::new",
    "rustix",
];

/// Code without line comments, up to the tests at the bottom of the file.
fn code(text: &str) -> String {
    let ends = [
        "#[cfg(test)]\nmod ",
        "#[cfg(test)]\n#[allow",
        "#[cfg(all(test",
    ];
    let end = ends.iter().filter_map(|end| text.find(end)).min();
    let text = text.get(..end.unwrap_or(text.len())).unwrap_or(text);
    text.lines()
        .map(|line| line.split("//").next().unwrap_or_default())
        .collect::<Vec<_>>()
        .join("\n")
}

/// Exceptions: a file and the forbidden identifier that it may use.
const ALLOWED: [(&str, &str); 6] = [
    // An environment variable is read only after an invariant is violated, to decide whether to
    // panic.
    ("base/src/invariant.rs", "std::env::"),
    // Buffers of blocks return to their pool on whichever thread drops them last.
    ("log/logic/src/block/pool.rs", "Mutex"),
    // The list of listeners is locked to register one and when the limiter's state changes; never
    // while a listener is called, and never on the message path.
    ("limiter/src/notify.rs", "Mutex"),
    // Re-exports the same mutex, or loom's in model-checking tests.
    ("limiter/src/sync.rs", "Mutex"),
    // The queue of waiters for capacity is locked only to start waiting and while there are
    // waiters; never when capacity is available, and never while a waiter is woken.
    ("limiter/src/reservation.rs", "Mutex"),
    // An asynchronous mutex that is never held across a wait, so no thread blocks on it.
    ("control/src/change_lock.rs", "Mutex"),
];

fn offences(path: &Path, text: &str) -> Vec<&'static str> {
    let code = code(text);
    FORBIDDEN
        .into_iter()
        .filter(|word| code.contains(word))
        .filter(|word| {
            !ALLOWED
                .iter()
                .any(|(file, allowed)| path.ends_with(file) && word == allowed)
        })
        .collect()
}

fn sources(dir: &Path, found: &mut Vec<PathBuf>) {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return;
    };
    for entry in entries {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|e| e == "rs")
            && !path.to_string_lossy().contains("test")
        {
            found.push(path);
        }
    }
}

#[test]
fn engine_codec_limiter_and_log_are_pure() {
    let roots = [
        "broker/common/base/src",
        "broker/object-store/logic/src",
        "broker/messaging/selector/src",
        "broker/messaging/topic-name/src",
        "broker/messaging/schema/src",
        "broker/messaging/payload/src",
        "broker/messaging/topic-pattern/src",
        "broker/messaging/scalable/src",
        "broker/backup/logic/src",
        "broker/cluster/logic/src",
        "broker/admin/control/src",
        "broker/messaging/driver/src",
        "broker/messaging/engine/src",
        "broker/log/logic/src",
        "broker/replication/logic/src",
        "codec/src",
        "limiter/src",
    ];
    let mut bad = Vec::new();
    for root in roots {
        let mut found = Vec::new();
        sources(&crate::repository().join(root), &mut found);
        assert!(!found.is_empty(), "no sources in {root}");
        for path in found {
            let text = std::fs::read_to_string(&path).unwrap();
            bad.extend(
                offences(&path, &text)
                    .into_iter()
                    .map(|word| format!("{}: {word}", path.display())),
            );
        }
    }
    assert!(
        bad.is_empty(),
        "these sources must be pure:\n{}",
        bad.join("\n")
    );
}

#[test]
fn the_scan_finds_what_it_looks_for() {
    assert_eq!(
        offences(Path::new("any.rs"), "let t = std::time::Instant::now();"),
        ["Instant::now", "time::Instant"]
    );
    assert_eq!(
        offences(
            Path::new("any.rs"),
            "fn f() { let m = Mutex::new(1); } // fine"
        ),
        ["Mutex"]
    );
    assert!(
        offences(
            Path::new("any.rs"),
            "// a Mutex would be wrong here\nuse std::net::SocketAddr;"
        )
        .is_empty()
    );
    assert!(
        offences(
            Path::new("any.rs"),
            "fn f() {}\n#[cfg(test)]\nmod tests {\n use std::fs;\n}"
        )
        .is_empty()
    );
}
