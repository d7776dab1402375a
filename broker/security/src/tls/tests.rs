#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use super::*;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;
use rcgen::{CertifiedKey, KeyPair};
use std::collections::VecDeque;
use std::io::{ErrorKind, IoSlice, Read, Write};
use tempfile::TempDir;
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, crypto};
use vela_limiter::{BufferMemory, Holder, MemoryLimiter, Mode};

fn identity() -> CertifiedKey<KeyPair> {
    rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap()
}

fn file(dir: &TempDir, name: &str, text: impl AsRef<[u8]>) -> Option<String> {
    let path = dir.path().join(name);
    std::fs::write(&path, text).unwrap();
    Some(path.display().to_string())
}

fn install(dir: &TempDir, identity: &CertifiedKey<KeyPair>) -> Settings {
    Settings {
        tls_certificate_file_path: file(dir, "chain", identity.cert.pem()),
        tls_key_file_path: file(dir, "key", identity.signing_key.serialize_pem()),
        ..Settings::default()
    }
}

/// A fake server-side socket that transfers only a limited number of bytes in each direction until
/// its allowance is refilled.
#[derive(Default)]
struct Wire {
    inbound: VecDeque<u8>,
    outbound: Vec<u8>,
    readable: usize,
    writable: usize,
}

fn spend(budget: &mut usize, wanted: usize) -> io::Result<usize> {
    let len = wanted.min(*budget);
    *budget -= len;
    if len == 0 {
        Err(ErrorKind::WouldBlock.into())
    } else {
        Ok(len)
    }
}

impl Read for Wire {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let len = spend(&mut self.readable, into.len().min(self.inbound.len()))?;
        self.inbound.read_exact(&mut into[..len]).map(|()| len)
    }
}

impl Write for Wire {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.outbound
            .write(&bytes[..spend(&mut self.writable, bytes.len())?])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Pair {
    client: ClientConnection,
    server: TlsSession,
    wire: Wire,
    memory: Arc<BufferMemory>,
    /// The plaintext that the client has received.
    answers: Vec<u8>,
}

impl Pair {
    fn new(tls13: bool, fragment: Option<usize>) -> Self {
        let identity = identity();
        let tls = ServerTlsContext::load(&install(&TempDir::new().unwrap(), &identity)).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(identity.cert.der().clone()).unwrap();
        let mut config =
            ClientConfig::builder_with_provider(crypto::ring::default_provider().into())
                .with_protocol_versions(&[if tls13 { &TLS13 } else { &TLS12 }])
                .unwrap()
                .with_root_certificates(roots)
                .with_no_client_auth();
        config.max_fragment_size = fragment;
        let mut client =
            ClientConnection::new(config.into(), "localhost".try_into().unwrap()).unwrap();
        client.set_buffer_limit(None);
        let memory = Arc::new(BufferMemory::new(0));
        let limiter = Arc::new(MemoryLimiter::new(Mode::Auto, 0, Arc::clone(&memory)));
        let server = TlsSession::new(tls.binary(), limiter).unwrap();
        Self {
            client,
            server,
            wire: Wire::default(),
            memory,
            answers: Vec::new(),
        }
    }

    /// Lets the client read and write, and allows the server `step` bytes each way.
    fn pump(&mut self, step: usize) {
        let mut records = &std::mem::take(&mut self.wire.outbound)[..];
        while !records.is_empty() {
            self.client.read_tls(&mut records).unwrap();
            self.client.process_new_packets().unwrap();
            ready(self.client.reader().read_to_end(&mut self.answers));
        }
        while self.client.wants_write() {
            self.client.write_tls(&mut self.wire.inbound).unwrap();
        }
        (self.wire.readable, self.wire.writable) = (step, step);
    }

    fn shake_hands(&mut self, step: usize) {
        let done = (0..5000).any(|_| {
            self.pump(step);
            ready(self.server.handshake(&mut self.wire)).is_some()
        });
        assert!(done);
        self.pump(step);
    }

    fn read(&mut self, room: usize) -> io::Result<Vec<u8>> {
        let mut into = vec![0; room];
        let progress =
            self.server
                .read(&mut self.wire, &mut TlsScratchBuffer::default(), &mut into)?;
        Ok(into[..progress.plaintext].to_vec())
    }
}

/// Returns the value, or `None` if the call would block. Any other error fails the test.
fn ready<T>(result: io::Result<T>) -> Option<T> {
    result
        .inspect_err(|error| assert_eq!(error.kind(), ErrorKind::WouldBlock, "{error}"))
        .ok()
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        rng_seed: RngSeed::Fixed(6651),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn bytes_come_back_however_they_are_cut(
        tls13: bool,
        fragment in select(vec![None, Some(32), Some(1000)]),
        step in select(vec![1usize, 7, 1400, 20_000, 1 << 20]),
        room in select(vec![1usize, 100, 16_384, 150_000]),
        cut: Index,
    ) {
        let sent: Vec<u8> = (0..(200 * step.min(room)).min(200_000)).map(|n| (n % 251) as u8).collect();
        let (early, late) = sent.split_at(cut.index(sent.len()));
        let mut pair = Pair::new(tls13, fragment);
        // This data directly follows the client's last handshake message.
        pair.client.writer().write_all(early).unwrap();
        pair.shake_hands(step);
        prop_assert_eq!(pair.client.refresh_traffic_keys().is_ok(), tls13);
        pair.client.writer().write_all(late).unwrap();
        let (mut echo, mut scratch) = (Vec::new(), TlsScratchBuffer::default());
        for _ in 0..5000 {
            echo.extend(ready(pair.read(room)).unwrap_or_default());
            let parts = <[&[u8]; 2]>::from(echo.split_at(echo.len() / 3)).map(IoSlice::new);
            let taken = ready(pair.server.write(&mut pair.wire, &mut scratch, &parts));
            echo.drain(..taken.unwrap_or(0));
            let held = pair.memory.held_by(Holder::Tls);
            prop_assert!(held <= 84 * 1024);
            let server = &pair.server;
            prop_assert_eq!(held > 0, server.has_unread() || server.wants_write() || server.missing().is_some());
            prop_assert!(server.missing().unwrap_or(0) <= pair.wire.inbound.len());
            pair.pump(step);
            if pair.answers.len() >= sent.len() {
                break;
            }
        }
        prop_assert!(pair.answers == sent);
        prop_assert_eq!(pair.memory.in_use(), 0);
    }

    #[test]
    fn an_altered_record_gives_no_plaintext(tls13: bool, at: Index, flip in 1u8..) {
        let mut pair = Pair::new(tls13, None);
        pair.shake_hands(4096);
        pair.client.writer().write_all(b"a frame").unwrap();
        pair.pump(4096);
        let at = 5 + at.index(pair.wire.inbound.len() - 5);
        pair.wire.inbound[at] ^= flip;
        prop_assert_eq!(pair.read(100).unwrap_err().kind(), ErrorKind::InvalidData);
        prop_assert!(!pair.wire.outbound.is_empty(), "an alert is sent");
    }

    #[test]
    fn stray_records_in_a_handshake_leave_nothing_behind(
        tls13: bool,
        hello_records in 0usize..14,
        records in prop::collection::vec((20u8..24, prop::collection::vec(0u8..3, 0..6)), 1..8),
        step in 1usize..60,
    ) {
        let mut pair = Pair::new(tls13, Some(32));
        pair.pump(0);
        pair.wire.inbound.truncate(32 * hello_records);
        for (kind, body) in records {
            pair.wire.inbound.extend([kind, 3, 3, 0, body.len() as u8].into_iter().chain(body));
        }
        pair.wire.writable = usize::MAX;
        while !pair.wire.inbound.is_empty() {
            pair.wire.readable = step;
            if pair.server.handshake(&mut pair.wire).unwrap_err().kind() != ErrorKind::WouldBlock {
                break;
            }
        }
        drop(pair.server);
        prop_assert_eq!(pair.memory.in_use(), 0);
    }

    #[test]
    fn pem_says_the_same_however_it_is_saved(
        line_end in select(vec!["\n", "\r\n", "\r", " \n    "]),
        note in select(vec!["", "Bag Attributes\n  friendlyName: Zoë\n", "\n\n"]),
        encoding in 0..4,
        key_at in 0usize..3,
    ) {
        let [leaf, issuer] = [identity(), identity()];
        let mut sections = vec![leaf.cert.pem(), issuer.cert.pem()];
        sections.insert(key_at, leaf.signing_key.serialize_pem());
        let text = sections.join(note).trim_end().replace('\n', line_end);
        let bytes: Vec<u8> = match encoding {
            0 => text.into(),
            1 => format!("\u{feff}{text}").into(),
            2 => format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
            _ => text.chars().map(|c| u8::try_from(c).unwrap()).collect(),
        };
        prop_assert_eq!(pem::certificates(&bytes).unwrap(), [leaf.cert.der().clone(), issuer.cert.der().clone()]);
        let key = pem::private_key(&bytes).unwrap();
        prop_assert_eq!(key.secret_der(), leaf.signing_key.serialize_der());
    }

    #[test]
    fn a_damaged_file_is_refused_by_name_and_not_quoted(key: bool, cut: bool, at: Index) {
        let (dir, identity) = (TempDir::new().unwrap(), identity());
        let settings = install(&dir, &identity);
        let (name, setting, whole) = match key {
            true => ("key", "tlsKeyFilePath", identity.signing_key.serialize_pem()),
            false => ("chain", "tlsCertificateFilePath", identity.cert.pem()),
        };
        let (front, back) = whole.split_at(at.index(whole.trim_end().len()));
        file(&dir, name, if cut { front.to_owned() } else { format!("{front}?{back}") });
        let error = ServerTlsContext::load(&settings).err().unwrap();
        prop_assert!(error.starts_with(setting), "{}", error);
        prop_assert!(!error.contains(whole.lines().nth(1).unwrap()));
    }
}

#[test]
fn what_precedes_close_notify_is_read_before_the_end() {
    let mut pair = Pair::new(true, None);
    pair.shake_hands(4096);
    pair.client.writer().write_all(b"last").unwrap();
    pair.client.send_close_notify();
    pair.pump(4096);
    assert_eq!(
        [pair.read(3).unwrap(), pair.read(3).unwrap()].concat(),
        b"last"
    );
    assert!(
        pair.server.has_unread(),
        "the socket does not tell of this end"
    );
    assert_eq!(pair.read(3).unwrap_err().kind(), ErrorKind::UnexpectedEof);
}

#[test]
fn a_session_that_has_refused_a_record_stays_failed() {
    let mut pair = Pair::new(true, None);
    pair.shake_hands(1 << 20);
    pair.wire.inbound.extend([23, 3, 3, 0, 1, 0]);
    let parts = [io::IoSlice::new(b"answer")];
    let errors = [
        pair.read(16).err(),
        pair.read(16).err(),
        pair.server
            .write(&mut pair.wire, &mut TlsScratchBuffer::default(), &parts)
            .err(),
        pair.server.close(&mut pair.wire).err(),
    ];
    assert_eq!(
        errors.map(|error| Some(error?.kind())),
        [Some(ErrorKind::InvalidData); 4]
    );
}

#[test]
fn a_handshake_is_bounded_in_bytes() {
    let mut pair = Pair::new(true, None);
    // A ClientHello that announces 65,280 bytes, in records of 256.
    let record = [&[22, 3, 3, 1, 0, 1, 0, 255, 0][..], &[0; 252]].concat();
    pair.wire.inbound.extend(record.repeat(200));
    pair.wire.readable = usize::MAX;
    let error = pair.server.handshake(&mut pair.wire).unwrap_err();
    assert_eq!(error.to_string(), "it is longer than 24576 bytes");
}

#[test]
fn unusable_settings_are_named() {
    let dir = TempDir::new().unwrap();
    let good = install(&dir, &identity());
    let key = identity().signing_key.serialize_pem();
    let other = file(&dir, "other", &key).unwrap();
    let encrypted = file(&dir, "locked", key.replace("PRIVATE", "ENCRYPTED PRIVATE")).unwrap();
    let huge = file(&dir, "huge", vec![b'\n'; (1 << 20) + 1]).unwrap();
    for (name, value, fault) in [
        ("tlsKeyFilePath", "", "name a PEM file"),
        (
            "tlsKeyFilePath",
            &other,
            "not the key of the first certificate",
        ),
        ("tlsKeyFilePath", &encrypted, "is encrypted"),
        ("tlsCertificateFilePath", &huge, "larger than"),
        (
            "tlsTrustCertsFilePath",
            &other,
            "no section BEGIN CERTIFICATE",
        ),
        (
            "tlsRequireTrustedClientCertOnConnect",
            "true",
            "needs tlsTrustCertsFilePath",
        ),
        ("tlsProtocols", "TLSv1.1", "TLSv1.3, TLSv1.2"),
        (
            "webServiceTlsCiphers",
            "TLS_RSA_WITH_NULL_MD5",
            "TLS_AES_128_GCM_SHA256",
        ),
    ] {
        let mut settings = good.clone();
        assert!(
            vela_config::definition(name)
                .unwrap()
                .set(&mut settings, value)
        );
        let error = ServerTlsContext::load(&settings).err().unwrap();
        assert!(error.contains(name) && error.contains(fault), "{error}");
    }
}
