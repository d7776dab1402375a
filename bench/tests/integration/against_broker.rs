//! Runs the `vela-bench` executable against a real broker: a short `iot` scenario, other commands,
//! and invalid arguments.
//!
//! The broker is the executable built in the same directory (`cargo test --workspace` builds it),
//! or the one named by `VELA_BIN`. No test depends on the machine's speed.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

const BENCH: &str = env!("CARGO_BIN_EXE_vela-bench");

/// Returns the path of the broker executable. A missing broker fails the test instead of skipping
/// it.
fn broker_program() -> PathBuf {
    let named = std::env::var_os("VELA_BIN").map(PathBuf::from);
    let beside = Path::new(BENCH).with_file_name("vela");
    [named, Some(beside)]
        .into_iter()
        .flatten()
        .find(|path| path.exists())
        .unwrap_or_else(|| {
            panic!("there is no broker beside {BENCH}: build vela-broker with the same profile, or name one with VELA_BIN")
        })
}

struct Broker {
    child: Child,
    url: String,
    web: String,
    _data: tempfile::TempDir,
}

impl Broker {
    fn start(program: &Path) -> Self {
        Self::with_flags(program, &[])
    }

    fn with_flags(program: &Path, flags: &[&str]) -> Self {
        let data = tempfile::tempdir().unwrap();
        let mut child = Command::new(program)
            .args([
                "broker",
                "--bind",
                "127.0.0.1",
                "--port",
                "0",
                "--web-port",
                "0",
                "--cores",
                "1",
                "--data-dir",
            ])
            .arg(data.path().join("data"))
            .args(flags)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let ready = lines
            .find_map(|line| {
                line.unwrap()
                    .strip_prefix("vela is ready: ")
                    .map(str::to_owned)
            })
            .expect("a ready line");
        let word = |scheme: &str| {
            ready
                .split(' ')
                .find(|word| word.starts_with(scheme))
                .unwrap()
                .to_owned()
        };
        let (url, web) = (word("pulsar://"), word("http://"));
        // Keep draining the broker's output, so that it never blocks on a full pipe.
        std::thread::spawn(move || lines.for_each(drop));
        Self {
            child,
            url,
            web,
            _data: data,
        }
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn bench(arguments: &[&str]) -> Output {
    Command::new(BENCH).args(arguments).output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn a_short_iot_is_valid_and_leaves_its_files() {
    let broker = Broker::start(&broker_program());
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| directory.path().join(name).display().to_string();
    let (out, hdr, pid, metrics) = (
        file("result.json"),
        file("log"),
        broker.child.id().to_string(),
        format!("{}/metrics", broker.web),
    );
    let run = bench(&[
        "run",
        "iot",
        "--url",
        &broker.url,
        "--broker-pid",
        &pid,
        "--metrics-url",
        &metrics,
        "--out",
        &out,
        "--hdr",
        &hdr,
        "--rate",
        "2000",
        "--devices",
        "500",
        "--warmup",
        "0.5",
        "--duration",
        "2",
        "--patience",
        "60",
        "--label",
        "test",
    ]);
    assert!(
        run.status.success(),
        "{}\n{}",
        text(&run.stdout),
        text(&run.stderr)
    );
    let result: Value = serde_json::from_slice(&std::fs::read(&out).unwrap()).unwrap();
    assert_eq!(
        (&result["schema"], &result["valid"], &result["label"]),
        (&1.into(), &true.into(), &"test".into())
    );
    assert_eq!(result["settings"]["devices"], 500);
    assert_eq!(result["healthy"].as_array().unwrap().len(), 0);
    assert_eq!(result["faults"].as_array().unwrap().len(), 0);
    let publish = &result["publish"];
    let sent = publish["sent"].as_u64().unwrap();
    assert!(sent > 0);
    assert_eq!(publish["acknowledged"], sent);
    let verification = &result["verification"];
    assert_eq!(verification["checked"], sent);
    for kind in [
        "duplicates",
        "lost",
        "out_of_order",
        "corrupt",
        "unanswered",
        "wrong_receipts",
    ] {
        assert_eq!(verification[kind], 0, "{kind}");
    }
    assert_eq!(
        result["delivery"]["latency_us"]["count"],
        publish["latency_us"]["count"]
    );
    assert!(result["broker"]["rss"]["max"].as_u64().unwrap() > 0);
    assert!(result["broker"]["cpu_seconds"].is_number());
    assert!(!result["series"].as_array().unwrap().is_empty());
    for side in ["publish", "delivery"] {
        let log = std::fs::read_to_string(format!("{hdr}.{side}.hlog")).unwrap();
        assert!(
            log.contains("#[StartTime:") && log.contains(",HISTF"),
            "{log}"
        );
    }
}

#[test]
fn the_raw_commands_work_against_a_broker() {
    let broker = Broker::start(&broker_program());
    let common = [
        "--url",
        &broker.url,
        "--topics",
        "2",
        "--patience",
        "60",
        "--json",
    ];
    // Create a subscription, so that the published messages are retained.
    let consume = |more: &[&str]| {
        let run = bench(&[&["consume"], &common[..], more].concat());
        let report: Value = serde_json::from_slice(&run.stdout).unwrap();
        (run.status.code(), report)
    };
    let (code, report) = consume(&["--warmup", "0", "--duration", "0.1"]);
    assert_eq!(code, Some(0));
    assert_eq!(report["verification"].get("lost"), Some(&Value::Null));
    let more = [
        "--rate",
        "1000",
        "--connections",
        "2",
        "--warmup",
        "0",
        "--duration",
        "1",
        "--batch",
        "5",
    ];
    let run = bench(&[&["publish"], &common[..], &more[..]].concat());
    assert!(
        run.status.success(),
        "{}\n{}",
        text(&run.stdout),
        text(&run.stderr)
    );
    let report: Value = serde_json::from_slice(&run.stdout).unwrap();
    let messages = report["receipt_us"]["messages"].as_u64().unwrap();
    assert!(messages > 0);
    let (code, report) = consume(&["--messages", &messages.to_string()]);
    assert_eq!((code, &report["fault"]), (Some(0), &Value::Null));
    assert!(report["received"].as_u64().unwrap() >= messages);
    assert_eq!(report["verification"]["lost"], 0);
}

/// Runs a space-separated command line against the broker, and returns its exit code and JSON
/// report.
fn report(broker: &Broker, line: &str) -> (Option<i32>, Value) {
    let words = line.split(' ').chain(["--json", "--url", &broker.url]);
    let run = bench(&words.collect::<Vec<_>>());
    let report = serde_json::from_slice(&run.stdout);
    (
        run.status.code(),
        report.unwrap_or_else(|_| panic!("{}", text(&run.stderr))),
    )
}

#[test]
fn a_number_of_messages_is_published_and_single_topics_are_read_back() {
    let broker = Broker::start(&broker_program());
    // Create a subscription, so that the published messages are retained.
    let keep = "consume --topics 8 --applications 2 --warmup 0 --duration 0.1";
    assert_eq!(report(&broker, keep).0, Some(0));
    let fill = "run deep-backlog --same-topics --topics 8 --subscriptions 0 --backlog 0 --rate 0";
    let (code, filled) = report(&broker, &format!("{fill} --messages 800"));
    assert_eq!(
        (code, &filled["publish"]["acknowledged"]),
        (Some(0), &800.into())
    );
    // Topic 7 is the last. The second run reads from the beginning again, because the first has
    // unsubscribed.
    let read = "consume --topics 1 --subscription reader --earliest --unsubscribe --first-topic";
    for _ in 0..2 {
        let (code, read) = report(&broker, &format!("{read} 7 --messages 100 --patience 60"));
        assert_eq!((code, &read["received"]), (Some(0), &100.into()));
    }
    let (code, _) = report(&broker, &format!("{read} 8 --messages 1 --patience 0.5"));
    assert_eq!(code, Some(3));
}

/// A second of light load, for any scenario.
const SHORT: &str = "--topics 1 --clients 1 --rate 20 --warmup 0 --duration 1 --patience 60";
const HEALTHY_SIZES: [&str; 4] = ["128", "100 000", "500 000", "5 000 000"];

fn faults(result: &Value) -> Vec<&str> {
    let faults = result["faults"].as_array().unwrap();
    faults.iter().map(|fault| fault.as_str().unwrap()).collect()
}

#[test]
fn the_overload_scenarios_report_a_healthy_sender_of_each_size() {
    let broker = Broker::start(&broker_program());
    for scenario in ["pressure", "slow-consumer"] {
        let shown = text(&bench(&["run", scenario, "--show"]).stdout);
        assert!(shown.contains("healthy_within = 1.0"), "{shown}");
        let line = format!("run {scenario} {SHORT} --stalled-connections 2 --healthy-within 60");
        let (code, result) = report(&broker, &line);
        assert_eq!((code, faults(&result)), (Some(0), Vec::new()));
        let senders = result["healthy"].as_array().unwrap();
        assert_eq!(senders.len(), HEALTHY_SIZES.len());
        for (sender, size) in senders.iter().zip(HEALTHY_SIZES) {
            assert_eq!(sender["size"].to_string(), size.replace(' ', ""));
            assert!(sender["latency_us"]["count"].as_u64().unwrap() > 0);
        }
    }
}

#[test]
fn a_healthy_sender_that_stalls_in_the_warm_up_makes_the_run_invalid() {
    let broker = Broker::with_flags(&broker_program(), &["--fault-sync-delay-millis", "100"]);
    let short = SHORT.replace("--warmup 0 --duration 1", "--warmup 1 --duration 0");
    let line = format!("run slow-consumer {short} --healthy-within 50ms");
    let (code, result) = report(&broker, &line);
    let faults = faults(&result);
    assert_eq!((code, faults.len()), (Some(3), 4), "{faults:?}");
    for (fault, size) in faults.iter().zip(HEALTHY_SIZES) {
        let start = format!("a healthy send of {size} B ");
        assert!(fault.starts_with(&start), "{fault}");
    }
}

#[test]
fn a_healthy_sender_that_is_refused_makes_the_run_invalid() {
    let broker = Broker::with_flags(&broker_program(), &["--max-message-size", "1M"]);
    let line = format!("run slow-consumer {SHORT} --healthy-within 60");
    let (code, result) = report(&broker, &line);
    let faults = faults(&result);
    assert_eq!((code, faults.len()), (Some(3), 1), "{faults:?}");
    assert!(faults[0].starts_with("a healthy send of 5 000 000 B failed"));
}

#[test]
fn sigusr1_ends_the_measured_window_of_a_valid_run() {
    let broker = Broker::start(&broker_program());
    let line =
        "run iot --json --rate 1000 --devices 8 --warmup 0 --duration 600 --patience 60 --url";
    let mut load = Command::new(BENCH)
        .args(line.split(' '))
        .arg(&broker.url)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut progress = BufReader::new(load.stderr.take().unwrap()).lines();
    assert!(progress.any(|line| line.unwrap().contains("measured")));
    kill_process(Pid::from_child(&load), Signal::USR1).unwrap();
    let run = load.wait_with_output().unwrap();
    assert!(run.status.success(), "{}", text(&run.stdout));
    let result: Value = serde_json::from_slice(&run.stdout).unwrap();
    assert!(result["seconds"].as_f64().unwrap() < 600.0);
    assert_eq!(result["verification"]["checked"], result["publish"]["sent"]);
}

#[test]
fn an_unknown_key_is_refused_by_name() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("mine.toml");
    std::fs::write(&path, "topics = 2\nratte = 5\n").unwrap();
    let run = bench(&["run", "--file", path.to_str().unwrap()]);
    assert_eq!(run.status.code(), Some(2));
    let said = text(&run.stderr);
    assert!(
        said.contains("ratte") && said.contains("mine.toml"),
        "{said}"
    );
}

#[test]
fn scenarios_are_named_and_shown() {
    let list = text(&bench(&["run", "--list"]).stdout);
    assert!(
        list.contains("iot") && list.contains("max-throughput"),
        "{list}"
    );
    let shown = text(&bench(&["run", "iot", "--show", "--rate", "7"]).stdout);
    assert!(
        shown.contains("rate = 7") && shown.contains("devices = 10000"),
        "{shown}"
    );
    for wrong in [
        &["run", "nowhere"][..],
        &["run", "iot", "--url", "http://127.0.0.1:1"],
        &["run", "iot", "--cpu", "x"],
        &["run", "iot", "--out", "/nowhere/result.json"],
    ] {
        assert_eq!(bench(wrong).status.code(), Some(2), "{wrong:?}");
    }
    assert_eq!(bench(&["run"]).status.code(), Some(2));
}
