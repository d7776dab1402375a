//! Tests of how the process interprets its flags and its configuration file.

use super::*;

#[test]
fn a_message_larger_than_a_segment_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let text = refused(broker(dir.path()).args(["--max-message-size", "100000000"]));
    for part in ["maxMessageSize 100000000", "segmentSizeMb 8", "raise"] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn default_segments_grow_to_take_the_largest_message() {
    let dir = tempfile::tempdir().unwrap();
    let flags =
        "--port 0 --web-port 0 --bind 127.0.0.1 --cores 1 --shards 1 --max-message-size 104857600";
    let running = Running::start(
        vela()
            .args(flags.split(' '))
            .arg("--data-dir")
            .arg(dir.path()),
    );
    assert!(
        running.ready.starts_with("vela is ready"),
        "{}",
        running.ready
    );
}

/// A publish buffer limit that is smaller than a single message is allowed, but logged.
#[test]
fn a_publish_buffer_below_single_messages_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let mut small =
        Running::start(broker(dir.path()).args(["--max-message-publish-buffer-size-in-mb", "3"]));
    small.signal(Signal::TERM);
    small.child.wait().unwrap();
    let text = small.errors();
    for part in [
        "WARN",
        "maxMessagePublishBufferSizeInMB is 3 MiB",
        "set it to 16 or more",
    ] {
        assert!(text.contains(part), "{text}");
    }
    let mut enough =
        Running::start(broker(dir.path()).args(["--max-message-publish-buffer-size-in-mb", "16"]));
    enough.signal(Signal::TERM);
    enough.child.wait().unwrap();
    let text = enough.errors();
    assert!(!text.contains("maxMessagePublishBufferSizeInMB"), "{text}");
}

#[test]
fn bad_values_are_refused_before_anything_happens() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("never");
    let output = broker(&data).args(["--tick-us", "-5"]).output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2));
    for part in ["tickUs", "-5", "--tick-us", "0 to 10000"] {
        assert!(text.contains(part), "{text}");
    }
    assert!(!data.exists());
    let output = broker(&data).env("VELA_SYNC", "maybe").output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(
        text.contains("VELA_SYNC") && text.contains("always, interval, never"),
        "{text}"
    );
}

#[test]
fn config_ends_quietly_when_its_reader_has_gone() {
    let (_, pipe) = std::io::pipe().unwrap();
    let output = vela().args(["config", "--json"]).stdout(pipe).output();
    assert!(output.unwrap().status.success());
}

#[test]
fn config_and_version_start_nothing() {
    let output = vela()
        .args(["config", "--port", "1"])
        .env("VELA_CORES", "1")
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let line = |name: &str| text.lines().find(|line| line.starts_with(name)).unwrap();
    assert!(line("brokerServicePort").ends_with("flag"));
    assert!(line("cores").ends_with("environment"));
    assert!(line("webServicePort").ends_with("default"));
    let output = vela().arg("--version").output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.starts_with("vela 0."), "{text}");
    if Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.git")).exists() {
        let commit = text.split(['(', ')']).nth(1);
        assert!(commit.is_some_and(|commit| commit.len() >= 7), "{text}");
    }
}

/// Excerpts from Pulsar's standalone.conf and broker.conf, with settings that Vela has and some
/// that it does not.
const PULSARS: &str = "\
### --- General broker settings --- ###\r
metadataStoreUrl=\r
brokerServicePort=6650\r
webServicePort=8080\r
bindAddress=0.0.0.0\r
advertisedAddress=\r
clusterName=\r
internalListenerName=\r
brokerServicePortTls=\r
authenticationEnabled=false\r
httpMaxRequestSize=-1\r
maxMessagePublishBufferSizeInMB=\r
managedLedgerCacheSizeMB=\r
managedLedgerMaxEntriesPerLedger=50000\r
brokerDeleteInactiveTopicsMaxInactiveDurationSeconds=\r
schemaCompatibilityStrategy=FULL\r
maxUnackedMessagesPerSubscriptionOnBrokerBlocked=0.16\r
managedLedgerDefaultEnsembleSize=1\r
functionsWorkerEnabled=true\r
maxTopicsPerNamespace=7\r
";

#[test]
fn a_file_of_pulsars_configures_it() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("standalone.conf");
    std::fs::write(&file, PULSARS).unwrap();
    let mut command = broker(&dir.path().join("data"));
    command.arg("--conf").arg(&file);
    command.env("PULSAR_PREFIX_clusterName", "blue");
    let mut running = Running::start(&mut command);
    let answer = get(
        running.address("http://"),
        "/admin/v2/brokers/configuration/runtime",
    );
    for part in [
        "\"maxTopicsPerNamespace\":\"7\"",
        "\"clusterName\":\"blue\"",
    ] {
        assert!(answer.contains(part), "{answer}");
    }
    running.signal(Signal::TERM);
    assert!(running.end().success());
    let errors = running.errors();
    let told: Vec<_> = errors
        .lines()
        .filter(|line| line.contains("functionsWorkerEnabled=true"))
        .collect();
    assert_eq!(told.len(), 1, "{errors}");
    assert!(
        told[0].contains("managedLedgerDefaultEnsembleSize"),
        "{errors}"
    );

    std::fs::write(&file, "# ours\nmaxMessageSize=big\n").unwrap();
    let output = command.output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2));
    for part in ["maxMessageSize", "big", "line 2 of ", "standalone.conf"] {
        assert!(text.contains(part), "{text}");
    }
}
