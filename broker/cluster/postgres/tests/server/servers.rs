//! Starts real PostgreSQL servers on loopback for the tests.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;

pub(crate) struct Servers {
    harness: Child,
    /// Contains the certificates `ca`, `other`, `server` and `vela`, each as `.pem` and `.key`. The
    /// first two are certificate authorities.
    pub(crate) folder: TempDir,
}

pub(crate) fn write(folder: &TempDir, name: &str, text: &str, mode: u32) {
    let path = folder.path().join(name);
    fs::write(&path, text).unwrap();
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn write_certificates(folder: &TempDir) {
    let subject = |name: &str| {
        let (mut params, key) = (
            CertificateParams::new(["127.0.0.1".to_owned()]).unwrap(),
            KeyPair::generate().unwrap(),
        );
        params.distinguished_name.push(DnType::CommonName, name);
        write(folder, &format!("{name}.key"), &key.serialize_pem(), 0o600);
        (params, key)
    };
    let [authority, _] = ["ca", "other"].map(|name| {
        let (mut params, key) = subject(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = CertifiedIssuer::self_signed(params, key).unwrap();
        write(folder, &format!("{name}.pem"), &authority.pem(), 0o644);
        authority
    });
    for name in ["server", "vela"] {
        let (params, key) = subject(name);
        write(
            folder,
            &format!("{name}.pem"),
            &params.signed_by(&key, &authority).unwrap().pem(),
            0o644,
        );
    }
}

impl Servers {
    pub(crate) fn start(standbys: usize, has_tls: bool) -> Self {
        // Use `/tmp`, because a Unix socket path must be short and the server may run as another
        // user.
        let folder = tempfile::tempdir_in("/tmp").unwrap();
        fs::set_permissions(&folder, Permissions::from_mode(0o755)).unwrap();
        write_certificates(&folder);
        let package = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
        let harness = Command::new("python3")
            .args([
                package.join("tests/server/servers.py"),
                folder.path().join("db"),
            ])
            .arg(standbys.to_string())
            .args(["server.pem", "server.key"].iter().filter(|_| has_tls))
            .env("PYTHONPATH", package.join("../../../tests/python"))
            .current_dir(&folder)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        Self { harness, folder }
    }

    /// Evaluates a Python expression in the test harness, where `db` is a
    /// `harness.postgres.Postgres`, and returns its value.
    pub(crate) fn ask(&mut self, expression: &str) -> String {
        writeln!(self.harness.stdin.as_mut().unwrap(), "{expression}").unwrap();
        let answer = BufReader::new(self.harness.stdout.as_mut().unwrap())
            .lines()
            .next();
        answer.expect(expression).unwrap()
    }

    /// Runs SQL on the primary as the superuser.
    pub(crate) fn sql(&mut self, text: &str) -> String {
        self.ask(&format!("db.sql({text:?})"))
    }

    /// Runs a statement as the brokers' role, in a transaction that stays open.
    pub(crate) fn leave_open(&mut self, text: &str) {
        self.ask(&format!("db.leave_open({text:?})"));
    }

    pub(crate) async fn until(&mut self, query: &str, expected: &str) {
        let began = Instant::now();
        while self.sql(query) != expected {
            assert!(began.elapsed().as_secs() < 60, "{query}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        // `wait` first closes the harness's stdin, which makes the harness exit.
        self.harness.wait().unwrap();
    }
}
