#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use super::*;
use crate::tests::Http;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use vela_config::Settings;

const HEALTH: &[u8] = b"GET /admin/v2/brokers/health HTTP/1.1\r\nHost: x\r\n\r\n";

fn http(change: impl FnOnce(&mut Settings)) -> Http {
    let mut settings = Settings::default();
    change(&mut settings);
    Http::configured(settings)
}

/// Reads until the server closes the connection.
fn rest(mut stream: TcpStream) -> String {
    stream
        .set_read_timeout(Some(Duration::from_secs(30)))
        .unwrap();
    let mut text = String::new();
    // A connection reset also counts as a close.
    let _ = stream.read_to_string(&mut text);
    text
}

#[test]
fn an_idle_or_slow_client_is_disconnected() {
    let http = http(|settings| settings.http_server_idle_timeout = 200);
    for sent in [
        "",
        "GET /admin/v2/clus",
        "GET /metrics HTTP/1.1\r\nHost: x\r\n",
    ] {
        let mut stream = http.connect();
        stream.write_all(sent.as_bytes()).unwrap();
        rest(stream);
    }
    let mut stream = http.connect();
    stream
            .write_all(b"PUT /admin/v2/clusters/c HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: 9\r\n\r\n{")
            .unwrap();
    let text = rest(stream);
    assert!(text.starts_with("HTTP/1.1 408 "), "{text}");
    assert!(text.contains("httpServerIdleTimeout"), "{text}");
    // A connection that has received its response and then stays idle is closed too.
    let mut stream = http.connect();
    stream.write_all(HEALTH).unwrap();
    assert!(rest(stream).starts_with("HTTP/1.1 200 "));
}

/// The test's responses are too large for the socket buffers, so the server blocks on writing.
#[test]
fn a_client_that_does_not_read_is_disconnected() {
    let http = http(|settings| {
        settings.http_server_idle_timeout = 200;
        settings.max_http_server_connections = 1;
    });
    let mut stream = http.connect();
    let request = b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n".repeat(200);
    stream
        .set_write_timeout(Some(Duration::from_millis(200)))
        .unwrap();
    // Send requests until the server stops reading or closes the connection.
    while stream.write_all(&request).is_ok() {}
    // The connection's permit eventually becomes free for another client.
    http.is_served();
}

#[test]
fn a_slow_client_gets_the_end_of_its_responses_after_the_idle_timeout() {
    let http = http(|settings| settings.http_server_idle_timeout = 2000);
    let (mut stream, mut text) = (http.connect(), Vec::new());
    let count = 1_000_000 / http.get("/metrics").body.len();
    stream
        .write_all(&b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n".repeat(count))
        .unwrap();
    while (&mut stream).take(20_000).read_to_end(&mut text).unwrap() > 0 {
        std::thread::sleep(Duration::from_millis(100));
    }
    assert_eq!(
        String::from_utf8_lossy(&text)
            .matches("HTTP/1.1 200")
            .count(),
        count
    );
}

#[test]
fn connections_are_bounded() {
    let http = http(|settings| settings.max_http_server_connections = 2);
    let held: Vec<TcpStream> = (0..2)
        .map(|_| {
            let mut stream = http.connect();
            stream.write_all(HEALTH).unwrap();
            assert_eq!(stream.read(&mut [0; 16]).unwrap(), 16);
            stream
        })
        .collect();
    let mut third = http.connect();
    third
        .write_all(b"GET /admin/v2/brokers/health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        .unwrap();
    third.set_nonblocking(true).unwrap();
    let none = third.read(&mut [0; 16]).unwrap_err();
    assert_eq!(none.kind(), io::ErrorKind::WouldBlock);
    third.set_nonblocking(false).unwrap();
    drop(held);
    assert!(rest(third).starts_with("HTTP/1.1 200 "));
}

#[test]
fn a_probe_passes_clients_that_hold_all_connections() {
    for sent in [HEALTH, b""] {
        let http = http(|settings| settings.max_http_server_connections = 2);
        let _clients = Vec::from_iter((0..SPARE_CONNECTIONS + 10).map(|_| {
            let mut stream = http.connect();
            stream.write_all(sent).unwrap();
            stream
        }));
        let mut probe = http.connect();
        probe
            .write_all(b"GET /status.html?probe=liveness HTTP/1.1\r\nHost: x\r\n\r\n")
            .unwrap();
        probe.set_read_timeout(Some(HANDSHAKE_TIMEOUT / 2)).unwrap();
        let mut start = [0; 12];
        probe.read_exact(&mut start).unwrap();
        assert_eq!(&start, b"HTTP/1.1 200");
    }
}

#[test]
fn silent_connections_give_way_while_memory_is_full() {
    for authentication in [true, false] {
        let http = http(|settings| settings.authentication_enabled = authentication);
        http.fake.account.set_limit(128 << 20);
        http.fake.account.set_other(100 << 20);
        let silent = Vec::from_iter((0..SCARCE_CONNECTIONS).map(|_| http.connect()));
        http.is_served();
        for mut stream in &silent[..SCARCE_CONNECTIONS - SCARCE_UNAUTHENTICATED] {
            stream
                .set_read_timeout(Some(HANDSHAKE_TIMEOUT / 4))
                .unwrap();
            assert_eq!(stream.read(&mut [0]).unwrap(), 0);
        }
    }
}

#[test]
fn bodies_and_headers_are_bounded() {
    let http = http(|settings| settings.http_max_request_size = 2000);
    let put = |size: usize| format!("{{\"serviceUrl\":\"http://{}\"}}", "x".repeat(size - 24));
    assert_eq!(
        http.json("PUT", "/admin/v2/clusters/a", &put(2000)).status,
        200
    );
    let got = http.json("PUT", "/admin/v2/clusters/b", &put(2001));
    assert_eq!(got.status, 413);
    assert!(got.body.contains("httpMaxRequestSize"), "{}", got.body);
    // The limit also applies to a chunked body without a `Content-Length`.
    let mut stream = http.connect();
    let chunk = format!("3e8\r\n{}\r\n", "x".repeat(1000));
    let head = "PUT /admin/v2/clusters/c HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n";
    stream.write_all(head.as_bytes()).unwrap();
    for _ in 0..3 {
        stream.write_all(chunk.as_bytes()).unwrap();
    }
    stream.write_all(b"0\r\n\r\n").unwrap();
    let mut start = [0; 12];
    stream.read_exact(&mut start).unwrap();
    assert_eq!(&start, b"HTTP/1.1 413");
    let mut stream = http.connect();
    let head = format!(
        "GET /metrics HTTP/1.1\r\nHost: x\r\nA: {}\r\n\r\n",
        "x".repeat(9000)
    );
    let _ = stream.write_all(head.as_bytes());
    assert!(rest(stream).starts_with("HTTP/1.1 431 "));
}
