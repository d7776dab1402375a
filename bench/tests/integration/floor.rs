//! Checks that the baseline server (`vela-bench floor`), with and without its log, handles the
//! workloads that brokers are measured with.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Child, Command, Stdio};

use serde_json::Value;

const BENCH: &str = env!("CARGO_BIN_EXE_vela-bench");

struct Floor {
    child: Child,
    url: String,
}

impl Floor {
    fn start(arguments: &[&str]) -> Self {
        let mut child = Command::new(BENCH)
            .arg("floor")
            .args(arguments)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut ready = String::new();
        let mut words = BufReader::new(child.stdout.take().unwrap());
        words.read_line(&mut ready).unwrap();
        let url = ready
            .trim()
            .strip_prefix("floor is ready: ")
            .unwrap()
            .into();
        Self { child, url }
    }

    /// Runs a one-second benchmark with additional scenario flags, asserts that it is valid, and
    /// returns its result.
    fn carries(&self, flags: &str) -> Value {
        let pid = self.child.id().to_string();
        let times = "--warmup 0.2 --duration 0.8 --patience 60 --json --quiet";
        let run = Command::new(BENCH)
            .args(["run", "iot", "--url", &self.url, "--broker-pid", &pid])
            .args(times.split(' '))
            .args(flags.split_whitespace())
            .output()
            .unwrap();
        let words = String::from_utf8_lossy(&run.stderr);
        assert!(run.status.success(), "{flags}: {words}");
        let result: Value = serde_json::from_slice(&run.stdout).unwrap();
        let sent = result["publish"]["sent"].as_u64().unwrap();
        assert!(sent > 0, "{flags}");
        let subscriptions = result["settings"]["subscriptions"].as_u64().unwrap();
        assert_eq!(
            result["verification"]["checked"],
            sent * subscriptions,
            "{flags}"
        );
        result
    }

    /// Returns the first page of the baseline server's log file.
    fn first_page(&self) -> Vec<u8> {
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", self.child.id())).unwrap();
        let path = descriptors
            .map(|entry| entry.unwrap().path())
            .find(|path| {
                let target = std::fs::read_link(path).unwrap();
                target.to_string_lossy().ends_with("(deleted)")
            })
            .expect("a log without a name");
        let mut page = vec![0; 4096];
        std::fs::File::open(path)
            .unwrap()
            .read_exact(&mut page)
            .unwrap();
        page
    }
}

impl Drop for Floor {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A run that is interrupted during its warm-up reports an empty measurement window.
#[test]
fn a_run_that_ends_in_its_warm_up_has_an_empty_window() {
    let floor = Floor::start(&[]);
    let mut run = Command::new(BENCH)
        .args(["run", "iot", "--url", &floor.url, "--json"])
        .args(["--rate", "100", "--warmup", "600"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut words = BufReader::new(run.stderr.take().unwrap()).lines();
    words
        .find(|line| line.as_ref().unwrap().contains("warm-up 1/600"))
        .expect("a warm-up")
        .unwrap();
    let process = rustix::process::Pid::from_child(&run);
    rustix::process::kill_process(process, rustix::process::Signal::INT).unwrap();
    let done = run.wait_with_output().unwrap();
    assert_eq!(done.status.code(), Some(3));
    let result: Value = serde_json::from_slice(&done.stdout).unwrap();
    assert_eq!(
        (&result["interrupted"], &result["seconds"]),
        (&true.into(), &0.0.into())
    );
}

/// Workloads that exercise different parts of the protocol.
const LOADS: [&str; 7] = [
    "--rate 100",
    "--rate 0",
    "--rate 2000 --batch 10",
    "--rate 2000 --subscriptions 3 --consumers 2 --applications 0",
    "--rate 1000 --subscription-type shared --receiver-queue 5 --consumers 3",
    "--rate 0 --size 1000000 --window 16 --subscription-type exclusive",
    "--rate 1000 --backlog 3000 --subscription-type shared",
];

#[test]
fn the_floor_carries_every_kind_of_load() {
    let floor = Floor::start(&[]);
    for load in LOADS {
        floor.carries(load);
    }
}

#[test]
fn the_bare_loop_answers_what_is_in_its_log() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let path = directory.path().display().to_string();
    let floor = Floor::start(&["--log", &path]);
    assert_eq!(floor.first_page(), [0; 4096]);
    for load in LOADS {
        floor.carries(load);
    }
    assert_ne!(floor.first_page(), [0; 4096]);
    assert_eq!(directory.path().read_dir().unwrap().count(), 0);
}

#[test]
fn it_carries_load_without_ticks_too() {
    let floor = Floor::start(&["--tick-us", "0"]);
    for load in ["--rate 100", "--rate 0"] {
        floor.carries(load);
    }
}
