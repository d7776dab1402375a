//! Tests of the `vela` process as an operator sees it: startup, the ready line, startup errors and
//! shutdown.

mod descriptors;
mod settings;

use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustix::process::{Pid, Resource, Signal, getrlimit, kill_process, setrlimit};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Timeout for anything that must eventually happen, generous enough for a slow machine.
const LIMIT: Duration = Duration::from_secs(60);

fn vela() -> Command {
    Command::new(env!("CARGO_BIN_EXE_vela"))
}

fn broker(data: &Path) -> Command {
    let mut command = vela();
    command
        .args(["--port", "0", "--web-port", "0", "--bind", "127.0.0.1"])
        .arg("--data-dir")
        .arg(data)
        .args(["--segment-size-mb", "8", "--cores", "1"]);
    command
}

struct Running {
    child: Child,
    ready: String,
}

impl Running {
    fn start(command: &mut Command) -> Self {
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut ready = String::new();
        BufReader::new(child.stdout.take().unwrap())
            .read_line(&mut ready)
            .unwrap();
        let mut running = Self { child, ready };
        if !running.ready.starts_with("vela is ready: ") {
            let errors = running.errors();
            panic!("not ready: {:?} {errors}", running.ready);
        }
        running
    }

    /// Returns the host and port of the URL with `scheme` in the broker's ready line.
    fn address(&self, scheme: &str) -> &str {
        let url = self
            .ready
            .split_whitespace()
            .find(|word| word.starts_with(scheme));
        url.unwrap().strip_prefix(scheme).unwrap()
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).unwrap();
    }

    fn errors(&mut self) -> String {
        let mut text = String::new();
        if let Some(mut errors) = self.child.stderr.take() {
            errors.read_to_string(&mut text).unwrap();
        }
        text
    }

    /// Waits for the process to exit, which must happen within the time limit.
    fn end(&mut self) -> std::process::ExitStatus {
        let start = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status;
            }
            assert!(start.elapsed() < LIMIT, "does not end");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Ignore errors: usually the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs a broker that must refuse to start, and returns its error output.
fn refused(command: &mut Command) -> String {
    let child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut running = Running {
        child: child.unwrap(),
        ready: String::new(),
    };
    let status = running.end();
    let text = running.errors();
    assert_eq!(status.code(), Some(1), "{text}");
    text
}

fn get(address: &str, path: &str) -> String {
    request(address, "GET", path, "")
}

fn request(address: &str, method: &str, path: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

fn ignores_hang_up(process: &str) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let mask = status.lines().find_map(|l| l.strip_prefix("SigIgn:"));
    u64::from_str_radix(mask.unwrap().trim(), 16).unwrap() & 1 == 1
}

#[test]
fn starts_serves_and_ends_when_asked() {
    let dir = tempfile::tempdir().unwrap();
    // Skip SIGHUP if it is ignored, as under nohup, because the broker inherits ignored signals.
    // The next test covers that case.
    let hup = !ignores_hang_up("self");
    let signals = [Signal::TERM, Signal::INT, Signal::HUP];
    for signal in signals.into_iter().filter(|&s| hup || s != Signal::HUP) {
        let mut running = Running::start(&mut broker(dir.path()));
        let web = running.address("http://").to_owned();
        assert!(get(&web, "/admin/v2/brokers/health").ends_with("\r\nok"));
        assert!(get(&web, "/admin/v2/brokers/ready").starts_with("HTTP/1.1 200"));
        // A client that stays connected must not delay the shutdown.
        let _client = TcpStream::connect(running.address("pulsar://")).unwrap();
        running.signal(signal);
        // The exit code would be nonzero if a core had hit its ten-second shutdown timeout.
        assert_eq!(running.end().code(), Some(0), "{}", running.errors());
        let errors = running.errors();
        assert!(errors.contains("stopped"), "{errors}");
    }
}

/// `nohup vela` must keep running when the terminal closes.
#[test]
fn a_hang_up_that_is_ignored_at_the_start_stays_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let plain = broker(dir.path());
    let mut command = Command::new("nohup");
    command.arg(plain.get_program()).args(plain.get_args());
    let mut running = Running::start(command.stdin(Stdio::null()));
    assert!(ignores_hang_up(&running.child.id().to_string()));
    running.signal(Signal::HUP);
    let web = running.address("http://").to_owned();
    assert!(get(&web, "/admin/v2/brokers/health").ends_with("\r\nok"));
    running.signal(Signal::TERM);
    assert_eq!(running.end().code(), Some(0), "{}", running.errors());
}

#[test]
fn a_killed_broker_leaves_nothing_that_stops_the_next() {
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..3 {
        let mut running = Running::start(&mut broker(dir.path()));
        running.signal(Signal::KILL);
        running.end();
    }
}

/// Each startup begins a new segment file. Segments from earlier runs that are no longer needed
/// must be removed.
#[test]
fn starts_leave_no_segments_behind() {
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..5 {
        used(dir.path());
    }
    let _running = Running::start(&mut broker(dir.path()));
    let segments = || {
        let files = std::fs::read_dir(dir.path().join("lane-0")).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.ends_with(".seg")).count()
    };
    let until = Instant::now() + Duration::from_secs(20);
    while segments() > 2 {
        assert!(Instant::now() < until, "{} segments are left", segments());
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_data_directory_in_use_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::start(&mut broker(dir.path()));
    let text = refused(&mut broker(dir.path()));
    let pid = running.child.id().to_string();
    for part in ["in use by process", &pid, "another directory"] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn a_data_directory_that_cannot_be_one_is_refused() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = refused(&mut broker(file.path()));
    assert!(
        text.contains("data directory") && text.contains("is not a directory"),
        "{text}"
    );

    let dir = tempfile::tempdir().unwrap();
    let mut running = Running::start(&mut broker(dir.path()));
    running.signal(Signal::TERM);
    running.end();
    let text = refused(broker(dir.path()).args(["--shards", "7"]));
    assert!(text.contains("1 shards, 7"), "{text}");
}

#[test]
fn a_taken_port_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    for (flag, setting) in [
        ("--port", "brokerServicePort"),
        ("--web-port", "webServicePort"),
        ("--core-ports", "corePorts"),
    ] {
        let text = refused(broker(dir.path()).args([flag, &port]));
        for part in [&port, setting, "taken", flag] {
            assert!(text.contains(part), "{text}");
        }
    }
}

#[test]
fn one_port_for_both_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let text = refused(broker(dir.path()).args(["--port", "6650", "--web-port", "6650"]));
    for part in ["brokerServicePort", "webServicePort", "both 6650"] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn a_log_newer_than_its_metadata_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..2 {
        let mut running = Running::start(&mut broker(dir.path()));
        running.signal(Signal::TERM);
        running.end();
    }
    std::fs::remove_file(dir.path().join("meta.redb")).unwrap();
    let text = refused(&mut broker(dir.path()));
    for part in ["meta.redb", "older than the log", "backup"] {
        assert!(text.contains(part), "{text}");
    }
}

/// Starts and stops a broker in `dir`, so that the directory contains broker data.
fn used(dir: &Path) {
    let mut running = Running::start(&mut broker(dir));
    running.signal(Signal::TERM);
    assert_eq!(running.end().code(), Some(0));
}

#[test]
fn a_log_that_is_gone_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    used(dir.path());
    let shard = dir.path().join("lane-0");
    std::fs::rename(&shard, dir.path().join("elsewhere")).unwrap();
    for emptied in [false, true] {
        if emptied {
            std::fs::create_dir(&shard).unwrap();
        }
        for _ in 0..2 {
            let text = refused(&mut broker(dir.path()));
            for part in ["shard 0", "lane-0", "earlier start", "backup"] {
                assert!(text.contains(part), "{text}");
            }
        }
    }
    std::fs::remove_dir(&shard).unwrap();
    std::fs::rename(dir.path().join("elsewhere"), &shard).unwrap();
    used(dir.path());
}

/// If one of the broker's files is not a regular file, the error must name that file.
#[test]
fn a_file_that_is_none_is_named() {
    for file in [
        "LOCK",
        "format",
        "meta.redb",
        "lane-0/manifest",
        "lane-0/00000001.checkpoint",
        "lane-0/00000001.seg",
        "lane-0/00000009.spare",
    ] {
        let dir = tempfile::tempdir().unwrap();
        used(dir.path());
        let path = dir.path().join(file);
        // Remove the real file first. Most of these files exist.
        let _ = std::fs::remove_file(&path);
        for found in ["a directory", "a FIFO", "a device"] {
            match found {
                "a directory" => std::fs::create_dir(&path).unwrap(),
                // Opening a FIFO blocks until its other end is opened.
                "a FIFO" => mknodat(CWD, &path, FileType::Fifo, Mode::RWXU, 0).unwrap(),
                // Reading /dev/zero never reaches the end of the file.
                _ => std::os::unix::fs::symlink("/dev/zero", &path).unwrap(),
            }
            // A spare segment holds no data, so the broker simply removes anything in its place
            // that is not a directory.
            let spare = file.ends_with(".spare");
            if spare && found != "a directory" {
                used(dir.path());
                assert!(path.symlink_metadata().is_err());
                continue;
            }
            let text = refused(&mut broker(dir.path()));
            assert!(text.contains(path.to_str().unwrap()), "{file}: {text}");
            assert!(spare || text.contains(found), "{file}: {text}");
            match found {
                "a directory" => std::fs::remove_dir(&path).unwrap(),
                _ => std::fs::remove_file(&path).unwrap(),
            }
        }
    }
}

/// Connections must not use up all file descriptors, or the log could not open another segment and
/// would stop permanently.
#[test]
fn connections_leave_descriptors_to_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let inner = broker(dir.path());
    let mut limited = Command::new("sh");
    limited
        .args(["-c", "ulimit -n 64 && exec \"$0\" \"$@\""])
        .arg(inner.get_program())
        .args(inner.get_args());
    let mut running = Running::start(&mut limited);
    let connect = |scheme| {
        let stream = TcpStream::connect(running.address(scheme)).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        stream
    };
    let mut peers: Vec<TcpStream> = (0..100).map(|_| connect("pulsar://")).collect();
    let mut told = Vec::new();
    // A connection reset also counts as a close.
    let _ = peers.last_mut().unwrap().read_to_end(&mut told);
    assert!(String::from_utf8_lossy(&told).contains("maximum number of connections"));
    let _ = connect("http://").read_to_end(&mut told);
    let open = std::fs::read_dir(format!("/proc/{}/fd", running.child.id())).unwrap();
    assert!(open.count() <= 56, "the log has none left");
    drop(peers);
    let start = Instant::now();
    let served = || {
        let mut stream = connect("http://");
        let mut answer = String::new();
        let _ = stream
            .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        let _ = stream.read_to_string(&mut answer);
        answer.contains("vela_connections")
    };
    while !served() {
        assert!(start.elapsed() < LIMIT, "nobody is served again");
    }
    running.signal(Signal::TERM);
    assert_eq!(running.end().code(), Some(0));
}

#[test]
fn little_lockable_memory_is_enough() {
    let dir = tempfile::tempdir().unwrap();
    // Set the limit only for the child process: a shell sets it and then execs the broker.
    let broker = broker(dir.path());
    let mut command = Command::new("sh");
    command
        .args(["-c", "ulimit -l 64 && exec \"$0\" \"$@\""])
        .arg(broker.get_program())
        .args(broker.get_args());
    let mut running = Running::start(&mut command);
    running.signal(Signal::TERM);
    assert_eq!(running.end().code(), Some(0), "{}", running.errors());
}

/// Makes a system call fail with EPERM, as the default seccomp profiles of containers do for
/// io_uring.
#[allow(unsafe_code)]
fn forbid(command: &mut Command, call: libc::c_long) {
    use std::os::unix::process::CommandExt;
    let step = |code, jt, jf, k| libc::sock_filter { code, jt, jf, k };
    let call = u32::try_from(call).unwrap();
    let forbid = move || {
        let mut filter = [
            // BPF program: load the system call number, compare it with `call`, then either return
            // EPERM or allow the call.
            step(0x20, 0, 0, 0),
            step(0x15, 0, 1, call),
            step(0x06, 0, 0, 0x0005_0000 | libc::EPERM.cast_unsigned()),
            step(0x06, 0, 0, 0x7fff_0000),
        ];
        let program = libc::sock_fprog {
            len: 4,
            filter: filter.as_mut_ptr(),
        };
        // SAFETY: these are two plain `prctl` calls, and `program` outlives the call that reads it.
        let set = unsafe {
            libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
                && libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &program) == 0
        };
        if set {
            Ok(())
        } else {
            Err(std::io::Error::last_os_error())
        }
    };
    // SAFETY: the closure neither allocates nor takes a lock.
    unsafe { command.pre_exec(forbid) };
}

#[test]
fn where_io_uring_is_forbidden_it_runs_and_says_so_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = broker(dir.path());
    forbid(&mut command, libc::SYS_io_uring_setup);
    let mut running = Running::start(&mut command);
    let web = running.address("http://").to_owned();
    assert!(get(&web, "/admin/v2/brokers/health").ends_with("\r\nok"));
    running.signal(Signal::TERM);
    assert_eq!(running.end().code(), Some(0));
    let said = running.errors();
    assert_eq!(
        said.matches("io_uring is not available").count(),
        1,
        "{said}"
    );

    command.args(["--io-uring", "on"]);
    let text = refused(&mut command);
    assert!(
        text.contains("seccomp") && text.contains("io_uring_setup"),
        "{text}"
    );
}

#[test]
fn where_only_io_uring_register_is_forbidden_it_serves_with_a_ring() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = broker(dir.path());
    forbid(&mut command, libc::SYS_io_uring_register);
    command.args(["--segment-cleaning-interval-seconds", "1"]);
    let mut running = Running::start(&mut command);
    let web = running.address("http://").to_owned();
    assert!(get(&web, "/admin/v2/brokers/health").ends_with("\r\nok"));

    // glommio requires the forbidden system call, so log sorting and cold reads fall back to plain
    // file IO.
    let topic = "persistent/public/default/t";
    request(&web, "PUT", &format!("/admin/v2/{topic}"), "");
    let payload = "x".repeat(20_000);
    let body = format!(r#"{{"messages": [{{"payload": "{payload}"}}]}}"#);
    for _ in 0..70 {
        let answer = request(&web, "POST", &format!("/topics/{topic}"), &body);
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }
    let deadline = Instant::now() + Duration::from_secs(60);
    while !dir.path().join("lane-0/00000001.index").exists() {
        assert!(Instant::now() < deadline, "nothing is sorted");
        std::thread::sleep(Duration::from_millis(20));
    }
    let first = "examinemessage?initialPosition=earliest&messagePosition=1";
    assert!(get(&web, &format!("/admin/v2/{topic}/{first}")).contains(&payload));
    running.signal(Signal::TERM);
    assert_eq!(running.end().code(), Some(0));
    let said = running.errors();
    assert!(!said.contains("io_uring is not available"), "{said}");
    assert!(said.contains("use blocking file I/O"), "{said}");
}

#[test]
fn connections_beyond_the_limit_are_told_so() {
    let dir = tempfile::tempdir().unwrap();
    let running = Running::start(broker(dir.path()).args(["--broker-max-connections-per-ip", "2"]));
    let address = running.address("pulsar://");
    let first = TcpStream::connect(address).unwrap();
    let _second = TcpStream::connect(address).unwrap();
    let mut third = TcpStream::connect(address).unwrap();
    third.set_read_timeout(Some(LIMIT)).unwrap();
    let mut answer = Vec::new();
    third.read_to_end(&mut answer).unwrap();
    let text = String::from_utf8_lossy(&answer);
    assert!(
        text.contains("Reached the maximum number of connections"),
        "{text}"
    );
    // A new connection is accepted again once another connection closes.
    drop(first);
    let start = Instant::now();
    loop {
        let mut again = TcpStream::connect(address).unwrap();
        again
            .set_read_timeout(Some(Duration::from_millis(200)))
            .unwrap();
        let mut byte = [0];
        if again.read(&mut byte).is_err() {
            break; // Nothing said, not closed: it is in.
        }
        assert!(start.elapsed() < LIMIT, "never let in again");
    }
}

#[test]
fn an_idle_connection_takes_little_more_than_a_kibibyte() {
    const CONNECTIONS: usize = 2000;
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files).unwrap();
    // The broker inherits this setting. One huge page would be as large as the memory of all
    // connections together.
    rustix::thread::disable_transparent_huge_pages(true).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let running = Running::start(&mut broker(dir.path()));
    let hello = vela_proto::BaseCommand {
        r#type: vela_proto::base_command::Type::Connect as i32,
        connect: Some(vela_proto::CommandConnect {
            client_version: "Pulsar-Java-v4.0.0".into(),
            protocol_version: Some(21),
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut frame = bytes::BytesMut::new();
    vela_codec::encode::command(&hello, &mut frame);
    let connect = |_| {
        let mut stream = TcpStream::connect(running.address("pulsar://")).unwrap();
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        stream.write_all(&frame).unwrap();
        // Read the two size fields of the response, and the tag and value of its command type.
        let mut answer = [0; 10];
        stream.read_exact(&mut answer).unwrap();
        assert_eq!(answer[9], vela_proto::base_command::Type::Connected as u8);
        stream
    };
    let private_kib = || -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", running.child.id()));
        let status = status.unwrap();
        let (_, rest) = status.split_once("RssAnon:").unwrap();
        rest.split_whitespace().next().unwrap().parse().unwrap()
    };
    // Open a first batch before measuring, so that shared one-time allocations are not counted.
    let mut peers: Vec<TcpStream> = (0..CONNECTIONS).map(connect).collect();
    let before = private_kib();
    peers.extend((0..CONNECTIONS).map(connect));
    let taken = private_kib().saturating_sub(before);
    assert!(taken <= CONNECTIONS / 4 * 5, "{taken} KiB");
}
