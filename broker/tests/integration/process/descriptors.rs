//! Tests of a broker that is short of file descriptors.

use rustix::process::{Rlimit, prlimit};

use super::*;

const TOPIC: &str = "persistent/public/default/t";

/// Lowers the broker's limit so that it can open `free` more descriptors. Returns the old limit.
fn leave_free(pid: Pid, free: usize) -> Rlimit {
    let is_free = |fd: &u64| {
        let path = format!("/proc/{}/fd/{fd}", pid.as_raw_nonzero());
        Path::new(&path).symlink_metadata().is_err()
    };
    let limit = Rlimit {
        current: (0..).filter(is_free).nth(free),
        ..getrlimit(Resource::Nofile)
    };
    prlimit(Some(pid), Resource::Nofile, limit).unwrap()
}

/// Publishes messages with `payload`, and waits until they are in a sorted table.
fn fill_and_sort(data: &Path, payload: &str) {
    let mut running = Running::start(broker(data).arg("--segment-cleaning-interval-seconds=1"));
    let web = running.address("http://").to_owned();
    request(&web, "PUT", &format!("/admin/v2/{TOPIC}"), "");
    let subscription = format!("/admin/v2/{TOPIC}/subscription/s");
    request(&web, "PUT", &subscription, "");
    let body = format!(r#"{{"messages": [{{"payload": "{payload}"}}]}}"#);
    for _ in 0..70 {
        let answer = request(&web, "POST", &format!("/topics/{TOPIC}"), &body);
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }
    let deadline = Instant::now() + LIMIT;
    while !get(&web, "/metrics").contains(r#"vela_tables{shard="0"} 1"#) {
        assert!(Instant::now() < deadline, "nothing is sorted");
        std::thread::sleep(Duration::from_millis(50));
    }
    running.signal(Signal::TERM);
    assert_eq!(running.end().code(), Some(0));
}

#[test]
fn a_shortage_at_the_first_cold_read_does_not_end_the_broker() {
    let (dir, payload) = (tempfile::tempdir().unwrap(), "x".repeat(20_000));
    fill_and_sort(dir.path(), &payload);
    let first = format!("/admin/v2/{TOPIC}/examinemessage?initialPosition=earliest");
    let mut said = String::new();
    for free in 1..=8 {
        let mut running = Running::start(broker(dir.path()).arg("--segment-cleaning-rate-mb=0"));
        let (web, pid) = (running.address("http://"), Pid::from_child(&running.child));
        let usual = leave_free(pid, free);
        let mut stream = TcpStream::connect(web).unwrap();
        write!(stream, "GET {first} HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        // Without a descriptor for the table, there is no answer until the shortage ends.
        let patience = Duration::from_millis(300);
        stream.set_read_timeout(Some(patience)).unwrap();
        drop(stream.read(&mut [0]));
        prlimit(Some(pid), Resource::Nofile, usual).unwrap();
        assert!(get(web, &first).contains(&payload), "{free} descriptors");
        running.signal(Signal::TERM);
        assert_eq!(running.end().code(), Some(0), "{free} descriptors");
        said += &running.errors();
    }
    assert!(said.contains("use blocking file I/O"), "{said}");
}

#[test]
fn the_http_port_follows_a_changed_limit() {
    let dir = tempfile::tempdir().unwrap();
    let mut running = Running::start(&mut broker(dir.path()));
    let (web, pid) = (running.address("http://"), Pid::from_child(&running.child));
    // The last quarter of the descriptors is reserved for the logs.
    let usual = leave_free(pid, 2);
    assert!(get(web, "/admin/v2/clusters").starts_with("HTTP/1.1 503"));
    prlimit(Some(pid), Resource::Nofile, usual).unwrap();
    assert!(get(web, "/admin/v2/clusters").starts_with("HTTP/1.1 200"));
    running.signal(Signal::TERM);
    assert_eq!(running.end().code(), Some(0));
}
