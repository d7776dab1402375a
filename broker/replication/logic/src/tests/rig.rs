//! A test driver for the replication pump, with a virtual clock.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use bytes::{Bytes, BytesMut};
use vela_codec::{FRAME_PADDING, FrameDecoder, decode_command, encode, entry};
use vela_engine::Now;
use vela_engine::admin::replication::{ReplicationFailureStage, ReplicatorState};
use vela_engine::name::TopicName;
use vela_limiter::Account;
use vela_proto::{BaseCommand, MessageMetadata};

use super::pulsar::{MAX_MESSAGE_SIZE, Pulsar};
use super::source::Source;
use crate::{
    ConnectCredentials, ReplicationConnId, ReplicationIoAction, ReplicationSenderConfig,
    ReplicationStateMachine, TargetClusterConfig,
};

pub(super) const SERVICE: &str = "pulsar://service:6650";
pub(super) const TOPIC: &str = "persistent://t/n/topic";

pub(super) struct Rig {
    pub(super) pump: ReplicationStateMachine,
    pub(super) source: Source,
    pub(super) pulsar: Pulsar,
    pub(super) account: Account,
    pub(super) now: Now,
    pub(super) round_trip_ms: u64,
    /// The URLs that refuse connections, and the URLs that accept connections but read no data.
    pub(super) down: BTreeSet<&'static str>,
    pub(super) stuck: BTreeSet<&'static str>,
    /// The result returned for topic checks, or `None` to leave them unanswered.
    pub(super) check: Option<Result<(), String>>,
    pub(super) checks: usize,
    pub(super) dialed: Vec<String>,
    pub(super) links: BTreeMap<ReplicationConnId, String>,
    pub(super) peak_bytes: u64,
    pub(super) states: BTreeMap<String, ReplicatorState>,
    pub(super) dropped: u64,
    local: ReplicationConnId,
    answers: BTreeMap<u64, Vec<(ReplicationConnId, Bytes)>>,
}

fn credentials(data: &'static str) -> Option<ConnectCredentials> {
    Some(ConnectCredentials {
        method: "token".to_owned(),
        data: data.into(),
    })
}

impl Rig {
    pub(super) fn new() -> Self {
        let account = Account::default();
        let config = ReplicationSenderConfig {
            cluster: "a".to_owned(),
            account: account.clone(),
        };
        let mut rig = Self {
            pump: ReplicationStateMachine::new(config),
            source: Source::default(),
            pulsar: Pulsar::default(),
            account,
            now: Now::default(),
            round_trip_ms: 10,
            down: BTreeSet::new(),
            stuck: BTreeSet::new(),
            check: Some(Ok(())),
            checks: 0,
            dialed: Vec::new(),
            links: BTreeMap::new(),
            peak_bytes: 0,
            states: BTreeMap::new(),
            dropped: 0,
            local: ReplicationConnId(0),
            answers: BTreeMap::new(),
        };
        rig.set_urls(&[SERVICE]);
        rig
    }

    pub(super) fn set_urls(&mut self, urls: &[&str]) {
        let urls = urls.iter().map(|url| (*url).to_owned()).collect();
        self.pump.set_target(
            "b",
            Some(TargetClusterConfig {
                urls,
                listener: None,
            }),
            self.now,
        );
    }

    /// Publishes an entry on the source. The entry's publish time is set to its index in the topic.
    pub(super) fn publish_to(
        &mut self,
        topic: &str,
        size: usize,
        change: impl FnOnce(&mut MessageMetadata),
    ) {
        let log = self.source.logs.entry(topic.to_owned()).or_default();
        let number = log.entries.len() as u64;
        let mut metadata = MessageMetadata {
            sequence_id: number,
            publish_time: number,
            ..Default::default()
        };
        change(&mut metadata);
        let mut data = BytesMut::new();
        entry::write(&metadata, &vec![0; size], &mut data);
        log.entries.push(data.freeze());
        log.unacknowledged.insert(number);
        self.pump
            .start_replicator(TopicName::parse(topic).unwrap(), "b", self.now);
    }

    /// Publishes entries of these sizes to [`TOPIC`], and advances the clock by `ms` milliseconds.
    pub(super) fn publish(&mut self, sizes: &[usize], ms: u64) {
        for size in sizes {
            self.publish_to(TOPIC, *size, |_| ());
        }
        self.run(ms);
    }

    /// Returns the indexes of the entries that the target has stored.
    pub(super) fn arrived(&self, topic: &str) -> Vec<u64> {
        let stored = self.pulsar.stored.get(topic).into_iter().flatten();
        stored.map(|metadata| metadata.publish_time).collect()
    }

    pub(super) fn backlog(&self) -> usize {
        self.source
            .logs
            .values()
            .map(|log| log.unacknowledged.len())
            .sum()
    }

    /// Returns why the replicator of [`TOPIC`] is waiting, and at which entry. Returns `None` if it
    /// is connected.
    pub(super) fn wait(&self) -> Option<(ReplicationFailureStage, Option<i64>)> {
        match &self.states[TOPIC] {
            ReplicatorState::Connected { .. } => None,
            ReplicatorState::Waiting { cause, entry, .. } => {
                Some((*cause, entry.map(|it| it.entry)))
            }
        }
    }

    pub(super) fn cut(&mut self) {
        self.pulsar.producers.clear();
        for link in mem::take(&mut self.links).into_keys() {
            self.pump.closed(link, "cut", self.now);
        }
    }

    /// Makes the target send an unsolicited command.
    pub(super) fn tell(&mut self, command: &BaseCommand) {
        let mut frame = BytesMut::new();
        encode::command(command, &mut frame);
        let link = *self.links.keys().next().unwrap();
        self.pump.received(link, frame.freeze(), self.now);
    }

    pub(super) fn run(&mut self, ms: u64) {
        let end = self.now.ms + ms;
        loop {
            for (link, bytes) in self.answers.remove(&self.now.ms).unwrap_or_default() {
                self.pump.received(link, bytes, self.now);
            }
            self.pump
                .received(self.local, self.source.output(), self.now);
            let actions = self.pump.poll(self.now);
            self.peak_bytes = self.peak_bytes.max(self.account.used());
            if actions.is_empty() {
                if self.now.ms == end {
                    return;
                }
                let times = self.answers.keys().copied().chain(self.pump.deadline());
                let next = times.fold(end, u64::min);
                assert!(next > self.now.ms, "the pump's deadline has passed");
                self.now.ms = next;
            }
            actions.into_iter().for_each(|action| self.act(action));
        }
    }

    fn act(&mut self, action: ReplicationIoAction) {
        match action {
            ReplicationIoAction::OpenLocal { link } => {
                self.local = link;
                self.pump.opened(link, None, self.now);
            }
            ReplicationIoAction::Dial { link, url, .. } => {
                self.dialed.push(url.clone());
                if self.down.contains(url.as_str()) {
                    return self.pump.closed(link, "refused", self.now);
                }
                self.links.insert(link, url);
                self.pump.opened(link, credentials("first"), self.now);
            }
            ReplicationIoAction::Refused { .. } => {}
            ReplicationIoAction::Authenticate { link, .. } => {
                self.pump.authenticated(link, credentials("second"))
            }
            ReplicationIoAction::Write { link, bytes } => self.write(link, bytes),
            ReplicationIoAction::Close { link } => drop(self.links.remove(&link)),
            ReplicationIoAction::CheckTopic { check, .. } => {
                self.checks += 1;
                if let Some(result) = self.check.clone() {
                    self.pump.checked(check, result, self.now);
                }
            }
            ReplicationIoAction::Report(report) => {
                self.dropped += report.dropped;
                self.states
                    .insert(report.topic.as_str().to_owned(), report.state);
            }
        }
    }

    fn write(&mut self, link: ReplicationConnId, bytes: Bytes) {
        if self
            .links
            .get(&link)
            .is_some_and(|url| self.stuck.contains(url.as_str()))
        {
            return;
        }
        self.pump.written(link, bytes.len());
        let mut decoder = FrameDecoder::new(MAX_MESSAGE_SIZE + FRAME_PADDING);
        decoder.push(bytes);
        while let Some(frame) = decoder.next_frame().unwrap() {
            let command = decode_command(frame.command()).unwrap();
            match link == self.local {
                true => self.source.command(command),
                false => self.pulsar.command(command, frame.rest()),
            }
        }
        for (out, ms) in [(&mut self.pulsar.prompt, 0), (&mut self.pulsar.late, 2)] {
            if !out.is_empty() {
                let due = self.answers.entry(self.now.ms + self.round_trip_ms + ms);
                due.or_default().push((link, out.split().freeze()));
            }
        }
    }
}
