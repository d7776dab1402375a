//! Starts real etcd members on loopback, and generates certificates for them.

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net as unix;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use vela_cluster_io::EtcdClient;
use vela_config::{Settings, definition};

pub(crate) struct Servers {
    folder: TempDir,
    pub(crate) urls: Vec<String>,
    processes: Vec<Child>,
}

/// Writes `ca.pem`, and `NAME.pem` and `NAME.key` for a server and a client.
pub(crate) fn write_certificates(folder: &Path) {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, "authority");
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    fs::write(folder.join("ca.pem"), authority.pem()).unwrap();
    for name in ["server", "client"] {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        let certificate = params.signed_by(&key, &authority).unwrap();
        fs::write(folder.join(format!("{name}.pem")), certificate.pem()).unwrap();
        fs::write(folder.join(format!("{name}.key")), key.serialize_pem()).unwrap();
    }
}

/// Returns a free address. This suite uses ports 32,000 to 32,699, which are outside the kernel's
/// default ephemeral range. An abstract socket named after the port reserves it against other tests
/// until this process exits.
fn free_address() -> SocketAddr {
    let reserve = |port: u16| {
        let name = unix::SocketAddr::from_abstract_name(format!("vela-test-port-{port}")).unwrap();
        std::mem::forget(unix::UnixListener::bind_addr(&name).ok()?);
        TcpListener::bind(("127.0.0.1", port)).ok()
    };
    let probe = (32_000..32_700).find_map(reserve).expect("no port is free");
    probe.local_addr().unwrap()
}

impl Servers {
    /// Starts the etcd members and waits until all are serving. Their working directory contains
    /// the files of [`write_certificates`].
    pub(crate) fn start(members: usize, scheme: &str, flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        write_certificates(folder.path());
        let addresses: Vec<_> = (0..2 * members).map(|_| free_address()).collect();
        let urls: Vec<_> = (0..members)
            .map(|n| format!("{scheme}://{}", addresses[n]))
            .collect();
        let peer = |n: usize| format!("http://{}", addresses[members + n]);
        let all: Vec<_> = (0..members).map(|n| format!("m{n}={}", peer(n))).collect();
        let start = |n: usize| {
            let mut command = Command::new("etcd");
            command.current_dir(&folder).args(flags).args([
                format!("--name=m{n}"),
                format!("--listen-client-urls={}", urls[n]),
                format!("--advertise-client-urls={}", urls[n]),
                format!("--listen-peer-urls={}", peer(n)),
                format!("--initial-advertise-peer-urls={}", peer(n)),
                format!("--initial-cluster={}", all.join(",")),
            ]);
            let spawned = command.stderr(Stdio::null()).spawn();
            spawned.expect("etcd must be on the PATH: run `scripts/test etcd`")
        };
        let processes = (0..members).map(start).collect();
        let servers = Self {
            folder,
            urls,
            processes,
        };
        let end = Instant::now() + Duration::from_secs(60);
        while let Err(error) = servers.try_control("endpoint health") {
            assert!(Instant::now() < end, "etcd does not start: {error}");
            std::thread::sleep(Duration::from_millis(100));
        }
        servers
    }

    fn try_control(&self, arguments: &str) -> Result<String, String> {
        let mut command = Command::new("etcdctl");
        command.current_dir(&self.folder);
        command.arg(format!("--endpoints={}", self.urls.join(",")));
        if self.urls[0].starts_with("https") {
            command.args(["--cacert=ca.pem", "--cert=client.pem", "--key=client.key"]);
        }
        let output = command.args(arguments.split(' ')).output().unwrap();
        match output.status.success() {
            true => Ok(String::from_utf8(output.stdout).unwrap()),
            false => Err(String::from_utf8(output.stderr).unwrap()),
        }
    }

    /// Runs `etcdctl` and returns its output.
    pub(crate) fn control(&self, arguments: &str) -> String {
        self.try_control(arguments).unwrap()
    }

    pub(crate) fn leader(&self) -> usize {
        let status = self.control("endpoint status");
        let line = status.lines().find(|line| line.contains(", true, "));
        let url = line.unwrap().split(',').next().unwrap();
        self.urls.iter().position(|each| each == url).unwrap()
    }

    pub(crate) fn signal(&self, member: usize, signal: Signal) {
        kill_process(Pid::from_child(&self.processes[member]), signal).unwrap();
    }

    pub(crate) fn file(&self, name: &str) -> String {
        self.folder.path().join(name).display().to_string()
    }

    pub(crate) fn try_client(&self, values: &[(&str, &str)]) -> Result<EtcdClient, String> {
        let url = format!("etcd:{}", self.urls.join(","));
        let usual = [
            ("metadataStoreUrl", url.as_str()),
            ("storageUrl", "file:///unused"),
            ("advertisedAddress", "127.0.0.1"),
            ("clusterName", "blue"),
        ];
        let mut settings = Settings::default();
        for (name, value) in usual.iter().chain(values) {
            assert!(definition(name).unwrap().set(&mut settings, value));
        }
        EtcdClient::new(&settings)
    }

    pub(crate) fn client(&self, values: &[(&str, &str)]) -> EtcdClient {
        self.try_client(values).unwrap()
    }

    /// Returns a client whose endpoints are these members, in this order.
    pub(crate) fn client_of(&self, members: &[usize]) -> EtcdClient {
        let urls: Vec<&str> = members.iter().map(|n| self.urls[*n].as_str()).collect();
        self.client(&[("metadataStoreUrl", &format!("etcd:{}", urls.join(",")))])
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for process in &mut self.processes {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }
}
