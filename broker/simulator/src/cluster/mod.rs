//! A deterministic simulation of a whole cluster in virtual time: brokers with the real node,
//! files, logs, drivers, engines and control plane, one bucket and one etcd. The stores' invariants
//! are checked after each change, in [`judge`].

mod core;
mod database;
pub mod etcd;
mod host;
mod judge;
mod network;
mod points;
pub mod postgres;
mod process;
mod restore;
mod sockets;
mod storage;
mod threads;
mod web;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use vela_cluster::ClusterNodeExitReason;
use vela_engine::{CoreId, ServiceAddress, Settings};
use vela_log::ShardLogConfig;

pub use self::database::DATABASE;
pub use self::network::{NetworkFaults, SimulatedBucketAndEtcd, SimulatedServerConnection};
pub use self::process::SimulatedProcess;
pub use self::restore::{DisasterRecoveryBucketSnapshot, RestoreTargetEtcdServer};
pub use self::sockets::{ClientSocketEnd, FrameReceiveFailure};
use self::threads::ThreadScheduler;

/// An injected fault that the checks must detect. Each is implemented in the simulated servers, and
/// has the same effect as the corresponding bug in a broker.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum InjectedClusterFault {
    #[default]
    None,
    /// A checkpoint is deleted as soon as the next one is uploaded, before a manifest refers to the
    /// new one.
    DeletionBeforeCommit,
    /// A file is deleted as soon as the newest restore point does not need it.
    DeletionBeforeExpiry,
    /// The end marker (fence) that blocks a failed broker's writes is deleted with the rest of its
    /// write-ahead journal.
    SweptFence,
    /// A create-only write to the bucket overwrites an existing object.
    UnguardedObject,
    /// A shard's record in etcd is replaced without checking its revision.
    UnguardedRecord,
    /// Brokers do not notice that a different PostgreSQL server is responding.
    UnverifiedServer,
    /// An object of a broker's write-ahead journal counts as stored as soon as the next one is
    /// stored.
    ReceiptBeyondGap,
    /// The write that switches a broker's write-ahead journal from the database back to the bucket
    /// counts as stored, although a takeover has blocked it with an end marker (fence).
    UnguardedSwitch,
    /// The journal's switch from the database back to the bucket releases all database rows before
    /// their blocks are uploaded as log segments.
    SwitchWithoutUpload,
    /// Database rows are committed while the object that switches the journal to the database is
    /// still being uploaded.
    ReceiptBeforeSwitch,
    /// Admin calls do not wait for each other.
    NoLock,
    /// A scalable topic's segment is sealed only after its broker receives the topic's new segment
    /// layout.
    RecordBeforeSeal,
    /// The subscription keys of a scalable topic survive the topic's deletion.
    KeyLeftByDeletion,
    /// A step of an admin call reaches another broker's shard after the call has ended.
    UnfencedStep,
}

/// The configuration of a simulated cluster.
#[derive(Clone, Debug)]
pub struct SimClusterConfig {
    pub brokers: usize,
    pub cores: CoreId,
    /// The storage format that the cluster is created with.
    pub format: vela_log::Format,
    /// The cluster node configuration. Each broker fills in its own name.
    pub node: vela_cluster::ClusterNodeConfig,
    /// The configuration of the low-latency store for the brokers' write-ahead journals. Its URL is
    /// the initial `journalUrl` of all machines.
    pub detour: Option<vela_cluster::LowLatencyStoreConfig>,
    pub points: vela_cluster::points::RestorePointSchedule,
    pub shard: ShardLogConfig,
    pub settings: Settings,
    /// The ports and listeners of all brokers. Each broker advertises its own name as the host.
    pub service: ServiceAddress,
    /// The settings of the control plane, if its periodic jobs are to run.
    pub jobs: Option<Arc<vela_config::Settings>>,
    /// The maximum one-way latency of a request, in milliseconds.
    pub latency_ms: u64,
    /// Whether the engine's invariants are checked after every event loop iteration, which takes
    /// time proportional to the number of topics.
    pub audits: bool,
    pub planted: InjectedClusterFault,
}

impl SimClusterConfig {
    fn service_of(&self, name: &str) -> ServiceAddress {
        ServiceAddress {
            advertised: Some(name.into()),
            ..self.service.clone()
        }
    }
}

/// A simulated machine, which restarts its broker process whenever that exits.
pub struct SimulatedMachine {
    pub name: String,
    pub cuts: Rc<NetworkFaults>,
    /// No process starts before this time.
    pub down_until: Cell<u64>,
    /// The `journalUrl` for the next broker process on this machine.
    pub journal_url: RefCell<String>,
    process: RefCell<Option<Rc<SimulatedProcess>>>,
}

impl SimulatedMachine {
    /// Returns the machine's broker process, if one is running.
    pub fn process(&self) -> Option<Rc<SimulatedProcess>> {
        self.process.borrow().clone().filter(|it| !it.is_dead())
    }
}

pub struct SimulatedCluster {
    pub config: Rc<SimClusterConfig>,
    pub servers: Rc<SimulatedBucketAndEtcd>,
    pub machines: Vec<SimulatedMachine>,
    threads: ThreadScheduler,
}

impl SimulatedCluster {
    /// Creates a simulated cluster. The brokers start once time advances.
    pub fn new(seed: u64, config: SimClusterConfig) -> Rc<Self> {
        let machine = |number| SimulatedMachine {
            name: format!("broker-{number}"),
            cuts: Rc::default(),
            down_until: Cell::new(0),
            journal_url: RefCell::new(config.detour.iter().map(|it| &*it.url).collect()),
            process: RefCell::default(),
        };
        let servers = SimulatedBucketAndEtcd::new(seed, config.latency_ms, config.planted);
        // A new etcd is at revision 1.
        servers.etcd.borrow_mut().compact();
        servers.etcd.borrow_mut().merges = matches!(seed % 4, 1 | 2);
        Rc::new(Self {
            machines: (0..config.brokers).map(machine).collect(),
            config: Rc::new(config),
            servers,
            threads: ThreadScheduler::default(),
        })
    }

    /// Spawns a client task.
    pub fn spawn(&self, work: impl Future<Output = ()> + 'static) {
        self.threads.spawn(&Arc::default(), work);
    }

    /// The brokers that are running.
    pub fn processes(&self) -> impl Iterator<Item = Rc<SimulatedProcess>> {
        self.machines.iter().filter_map(SimulatedMachine::process)
    }

    pub fn any_machine(&self) -> &SimulatedMachine {
        &self.machines[self.servers.below(self.machines.len() as u64) as usize]
    }

    fn start_brokers(&self) {
        for machine in &self.machines {
            let mut process = machine.process.borrow_mut();
            match process
                .take_if(|it| it.is_dead())
                .and_then(|it| it.end.take())
            {
                Some(ClusterNodeExitReason::Fenced(_) | ClusterNodeExitReason::Replaced) => {
                    self.servers.count("fenced brokers")
                }
                Some(ClusterNodeExitReason::Left) => self.servers.count("stops"),
                Some(ClusterNodeExitReason::Refused(text))
                    if self.servers.is_due_to_restore(&text) => {}
                Some(ClusterNodeExitReason::Refused(text)) => panic!("a broker gives up: {text}"),
                None => {}
            }
            if process.is_none() && self.servers.now() >= machine.down_until.get() {
                let link = SimulatedServerConnection {
                    cuts: Rc::clone(&machine.cuts),
                    skew_ms: self.servers.below(3000),
                    ..SimulatedServerConnection::new(&self.servers)
                };
                *process = Some(SimulatedProcess::start(
                    machine,
                    link,
                    &self.config,
                    &self.threads,
                ));
            }
            if let Some(process) = process.as_ref().filter(|it| it.has_joined.get()) {
                web::SimulatedHttpThread::start(self, process);
            }
        }
    }

    /// Advances virtual time by `ms`, running all brokers and clients.
    pub fn pass(&self, ms: u64) {
        let until = self.servers.now() + ms;
        loop {
            self.start_brokers();
            self.threads.run(&self.servers);
            if !self.servers.store.step(until) {
                return;
            }
        }
    }

    /// Advances virtual time until `holds` returns `true`. Returns `false` if that does not happen
    /// within `ms`.
    pub fn pass_until(&self, ms: u64, mut holds: impl FnMut() -> bool) -> bool {
        let (start, mut step) = (self.servers.now(), 50);
        while !holds() {
            if self.servers.now() >= start + ms {
                return false;
            }
            self.pass(step);
            step = step.max((self.servers.now() - start) / 8);
        }
        true
    }

    /// Whether a shard is attached to the broker that etcd names.
    pub fn serves(&self, shard: u32) -> bool {
        let owner = self.servers.shard_record(shard).owner;
        let has_it = |it: Rc<SimulatedProcess>| it.id.get() == owner && it.routing.is_here(shard);
        !self.servers.is_replaced(owner) && self.processes().any(has_it)
    }

    /// Checks that etcd and the bucket together have every committed block.
    pub fn check_shards(&self) {
        (0..self.config.node.shards).for_each(|shard| drop(self.servers.recover(shard)));
    }

    /// Stops all brokers and clients, which breaks their reference cycles with the cluster.
    pub fn end(&self) {
        self.processes().for_each(|it| it.kill());
        self.threads.clear();
    }
}
