//! Provides the broker for the scenarios. It is the broker named by `TEST_ENV_PULSAR_URL` and
//! `TEST_ENV_PULSAR_WEB_URL`, which this process receives without the `TEST_ENV_` prefix. Otherwise
//! Vela is started from `VELA_BIN` or from the latest build.

use std::future::Future;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use vela_client::Client;

/// The timeout for any response from the broker, generous enough for a busy machine.
pub const LIMIT: Duration = Duration::from_secs(60);
/// The timeout for a whole scenario.
const SCENARIO_LIMIT: Duration = Duration::from_secs(150);

/// The URLs of the broker under test.
#[derive(Debug, Clone)]
pub struct Broker {
    /// The service URL, `pulsar://host:port`.
    pub url: String,
    /// The web service URL, `http://host:port`.
    pub web: String,
    /// Whether the broker is Vela, which sends `message_permits` and has metrics that tests may
    /// inspect.
    pub is_vela: bool,
}

/// A broker process owned by a test. A wrapper shell kills the broker when its standard input
/// closes, so the broker exits when this value is dropped or the test process dies.
pub struct BrokerProcess {
    pub broker: Broker,
    shell: Child,
    leash: Option<ChildStdin>,
}

const LEASH: &str = r#""$@" & pid=$!; read -r how; kill "-${how:-KILL}" $pid; wait $pid"#;

fn binary() -> PathBuf {
    if let Some(named) = std::env::var_os("VELA_BIN") {
        let named = PathBuf::from(named);
        assert!(
            named.is_file(),
            "VELA_BIN is {}, where no broker is: build one with scripts/test binary",
            named.display()
        );
        return named;
    }
    let target = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/x86_64-unknown-linux-gnu");
    let built =
        ["debug", "ci", "release", "quick"].map(|profile| target.join(profile).join("vela"));
    let found = built.into_iter().find(|path| path.is_file());
    found.unwrap_or_else(|| panic!("no broker in {}: build one with scripts/test binary, or set TEST_ENV_PULSAR_URL and TEST_ENV_PULSAR_WEB_URL", target.display()))
}

impl BrokerProcess {
    /// Starts a broker on the data directory `data`. Port 0 picks a free port.
    pub fn start(data: &Path, port: u16, arguments: &[&str]) -> Self {
        let mut shell = Command::new("sh")
            .args(["-c", LEASH, "sh"])
            .arg(binary())
            .args([
                "broker",
                "--bind",
                "127.0.0.1",
                "--web-port",
                "0",
                "--cores",
                "1",
            ])
            .args(["--port", &port.to_string()])
            .arg("--data-dir")
            .arg(data)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let leash = shell.stdin.take();
        let mut line = String::new();
        BufReader::new(shell.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        let urls = line
            .strip_prefix("vela is ready: ")
            .unwrap_or_else(|| panic!("the broker did not start: {line:?}"));
        let (url, web) = urls.trim().split_once(' ').unwrap();
        let broker = Broker {
            url: url.to_owned(),
            web: web.to_owned(),
            is_vela: true,
        };
        Self {
            broker,
            shell,
            leash,
        }
    }

    /// Stops the broker with a signal: `KILL`, or `TERM` for a graceful shutdown.
    pub fn end(mut self, signal: &str) {
        self.signal(signal);
    }

    fn signal(&mut self, signal: &str) {
        if let Some(mut leash) = self.leash.take() {
            let _ = writeln!(leash, "{signal}");
        }
        let _ = self.shell.wait();
    }
}

impl Drop for BrokerProcess {
    fn drop(&mut self) {
        self.signal("KILL");
    }
}

/// Returns the broker shared by all scenarios that do not start their own.
pub fn broker() -> &'static Broker {
    static BROKER: OnceLock<(Broker, Option<(BrokerProcess, TempDir)>)> = OnceLock::new();
    let made = BROKER.get_or_init(|| {
        match (std::env::var("PULSAR_URL"), std::env::var("PULSAR_WEB_URL")) {
            (Ok(url), Ok(web)) => {
                let broker = Broker {
                    url,
                    web,
                    is_vela: false,
                };
                (broker, None)
            }
            (Ok(_), Err(_)) => panic!("TEST_ENV_PULSAR_URL needs TEST_ENV_PULSAR_WEB_URL as well"),
            _ => {
                let data = tempfile::tempdir().unwrap();
                let process = BrokerProcess::start(&data.path().join("data"), 0, &[]);
                (process.broker.clone(), Some((process, data)))
            }
        }
    });
    &made.0
}

/// Runs a scenario, and fails it if it takes too long.
pub fn run<F: Future<Output = ()>>(scenario: impl FnOnce(&'static Broker) -> F) {
    let broker = broker();
    run_alone(scenario(broker));
}

/// Runs a scenario that starts its own broker.
pub fn run_alone(scenario: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    let in_time = runtime.block_on(async { tokio::time::timeout(SCENARIO_LIMIT, scenario).await });
    // Limit the shutdown time, so that a hung task cannot keep the test from failing.
    runtime.shutdown_timeout(Duration::from_secs(5));
    assert!(
        in_time.is_ok(),
        "the scenario did not end within {SCENARIO_LIMIT:?}"
    );
}

impl Broker {
    /// Creates a client with the default settings.
    pub async fn client(&self) -> Client {
        Client::builder(&self.url).build().await.unwrap()
    }

    /// Sends an HTTP request to the broker's web port, and returns the status and body.
    pub fn http(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let host = self.web.trim_start_matches("http://").trim_end_matches('/');
        let mut stream = TcpStream::connect(host).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        write!(
            stream,
            "{method} {path} HTTP/1.1\r\nHost: {host}\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
            body.len()
        )
        .unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        let status = answer.split(' ').nth(1).unwrap().parse().unwrap();
        let body = answer
            .split_once("\r\n\r\n")
            .map(|(_, body)| body.to_owned());
        (status, body.unwrap_or_default())
    }

    /// Sends a request without a body to a topic's admin resource, and returns the response.
    pub fn admin(&self, method: &str, topic: &str, resource: &str) -> String {
        let path = topic.replacen("://", "/", 1);
        let (status, body) = self.http(method, &format!("/admin/v2/{path}/{resource}"), "");
        assert!(status < 300, "{status} {body}");
        body
    }

    /// Creates a partitioned topic.
    pub fn create_partitions(&self, topic: &str, partitions: u32) {
        let path = topic.replacen("://", "/", 1);
        let (status, body) = self.http(
            "PUT",
            &format!("/admin/v2/{path}/partitions"),
            &partitions.to_string(),
        );
        assert!(status < 300, "{status} {body}");
    }
}

/// Returns a unique topic name for a scenario.
pub fn topic(name: &str) -> String {
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap()
        .as_micros();
    format!("persistent://public/default/rust-{name}-{now:x}-{number}")
}

/// Polls until `condition` holds, and panics after `LIMIT`.
pub async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + LIMIT;
    while !condition() {
        assert!(Instant::now() < end, "not within {LIMIT:?}: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Awaits a future, and panics if it takes longer than `LIMIT`.
pub async fn in_time<F: Future>(what: &str, future: F) -> F::Output {
    match tokio::time::timeout(LIMIT, future).await {
        Ok(output) => output,
        Err(_) => panic!("not within {LIMIT:?}: {what}"),
    }
}
