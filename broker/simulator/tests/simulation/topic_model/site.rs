//! The regions that host the topic, and the faults and maintenance that happen to them
//! independently of applications.

use serde_json::json;
use vela_control::{intents, scalable};
use vela_engine::admin::{
    AdminResponse, CursorResetTarget, SubscriptionRequest, TopicRequest, TopicStats,
};
use vela_engine::metadata::scalable::record_key;
use vela_engine::name::TopicName;
use vela_engine::scalable::{LayoutChange, ScalableTopic};
use vela_log::{Format, Position};
use vela_simulator::regions::{NAMES, SimulatedRegions};
use vela_simulator::rng::Rng;
use vela_simulator::scenario::{NAMESPACE, policies_key};
use vela_simulator::{World, control};
use vela_test_support::memory::TornWrite;

const TOPIC: &str = "persistent://public/default/t";
pub(super) const SUBSCRIPTION: &str = "jobs";
pub(super) const MESSAGE_MAX: usize = 1000;

/// The features of one run.
#[derive(Copy, Clone, Debug)]
pub(super) struct Plan {
    pub(super) regions: usize,
    pub(super) is_scalable: bool,
    pub(super) is_exclusive: bool,
    pub(super) deduplicates: bool,
    pub(super) retains: bool,
    /// Whether region 1 has a small backlog quota with eviction.
    pub(super) evicts: bool,
    pub(super) limits_size: bool,
    limits_rate: bool,
    pub(super) delays: bool,
    pub(super) has_chunks: bool,
    pub(super) has_schemas: bool,
    pub(super) has_transactions: bool,
    pub(super) has_skew: bool,
    pub(super) selects: bool,
}

pub(super) struct Site {
    pub(super) plan: Plan,
    /// The number of regions that have joined replication so far.
    pub(super) listed: usize,
    regions: SimulatedRegions,
}

/// The topic, or one of its segments.
pub(super) struct Log {
    pub(super) name: String,
    pub(super) segment: Option<u64>,
    /// The range of key hashes that the segment accepts, or `None` if it is sealed.
    pub(super) hashes: Option<(u16, u16)>,
}

fn name() -> TopicName {
    TopicName::parse(TOPIC).unwrap()
}

impl Site {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let regions = rng.range(1, 3) as usize;
        let plan = Plan {
            regions,
            is_scalable: regions == 1 && !rng.one_in(4),
            is_exclusive: regions == 1 && rng.one_in(3),
            deduplicates: rng.one_in(2),
            retains: rng.one_in(2),
            evicts: regions > 1 && rng.one_in(3),
            limits_size: rng.one_in(2),
            limits_rate: regions > 1 && rng.one_in(4),
            delays: rng.one_in(2),
            has_chunks: rng.one_in(2),
            has_schemas: rng.one_in(2),
            has_transactions: rng.one_in(2),
            has_skew: rng.one_in(2),
            selects: rng.one_in(2),
        };
        println!("{plan:?}");
        let mut config = crate::merging::config();
        (config.cores, config.shards, config.format) = (2, 2, Some(Format::NEWEST));
        config.shard.extents = rng.range(20, 200) as usize;
        let settings = &mut config.settings;
        settings.keep_alive_interval_seconds = 0;
        settings.selectors_enabled = plan.selects;
        settings.delayed_delivery_max_entries_in_memory = rng.pick(&[1, 3, 1000]).unwrap();
        settings.is_delayed_delivery_deliver_at_time_strict = true;
        settings.managed_ledger_max_entries_per_ledger = rng.pick(&[20, 1000]).unwrap();
        settings.backlog_quota_check_interval_ms = Some(2000);
        settings.policies.inactive.delete = false;
        settings.unload_at_once(rng.one_in(3));
        let listed = regions - usize::from(regions == 3 && rng.one_in(2));
        let mut site = Site {
            plan,
            listed,
            regions: SimulatedRegions::new(regions, &config),
        };
        (0..listed).for_each(|region| site.configure(region));
        if plan.is_scalable {
            let record = ScalableTopic::new(rng.range(1, 2) as u32, 1, config.now.wall_ms);
            site.world(0)
                .apply_metadata(&record_key(&name()), record.write());
        }
        site
    }

    fn configure(&mut self, region: usize) {
        let (plan, names) = (self.plan, &NAMES[..self.listed]);
        let list = json!({ "replication_clusters": names, "confirmed_clusters": names });
        let kept = if plan.retains { -1 } else { 0 };
        let mut own = json!({
            "deduplicationEnabled": plan.deduplicates,
            "retention": { "retentionTimeInMinutes": kept, "retentionSizeInMB": kept },
            "schemaCompatibilityStrategy": "BACKWARD",
        });
        if plan.limits_size {
            own["maxMessageSize"] = json!(MESSAGE_MAX);
        }
        if plan.limits_rate {
            own["publishRate"] =
                json!({ "publishThrottlingRateInMsg": 20, "publishThrottlingRateInByte": -1 });
        }
        if plan.evicts && region == 1 {
            let quota = json!({ "limitSize": 2000, "policy": "consumer_backlog_eviction" });
            own["backLogQuotaMap"] = json!({ "destination_storage": quota });
        }
        self.world(region)
            .apply_metadata(NAMESPACE, list.to_string());
        self.world(region)
            .apply_metadata(&policies_key(TOPIC), own.to_string());
    }

    pub(super) fn world(&mut self, region: usize) -> &mut World {
        self.regions.world(region)
    }

    fn layout(&mut self) -> Option<ScalableTopic> {
        let stored = self.world(0).metadata(&record_key(&name()))?;
        Some(ScalableTopic::read(&stored).unwrap())
    }

    /// Returns the topic, or its segments with parents before their children.
    pub(super) fn logs(&mut self) -> Vec<Log> {
        let Some(layout) = self.layout() else {
            return vec![Log {
                name: TOPIC.into(),
                segment: None,
                hashes: Some((0, u16::MAX)),
            }];
        };
        Vec::from_iter(layout.segments().iter().map(|it| Log {
            name: layout.topic_of(&name(), it).to_string(),
            segment: Some(it.id),
            hashes: it.is_active().then_some(it.hashes),
        }))
    }

    fn stats(&mut self, region: usize) -> Vec<TopicStats> {
        let (logs, world) = (self.logs(), self.world(region));
        Vec::from_iter(logs.iter().filter_map(|log| {
            match world.ask(&log.name, TopicRequest::Stats { oldest: false }) {
                Some(AdminResponse::Stats(stats)) => Some(*stats),
                Some(AdminResponse::NoTopic) => None,
                other => panic!("{other:?}"),
            }
        }))
    }

    pub(super) fn backlog(&mut self, region: usize) -> u64 {
        self.stats(region)
            .iter()
            .map(|it| it.subscriptions[SUBSCRIPTION].backlog)
            .sum()
    }

    pub(super) fn pass(&mut self, ms: u64) {
        self.regions.pass(ms, ms.div_ceil(10));
    }

    /// Advances time and runs a random number of steps of the brokers and replication senders.
    pub(super) fn run_some(&mut self, rng: &mut Rng) {
        self.regions.advance(rng.range(1, 400));
        (0..rng.pick(&[0, 30, 600]).unwrap()).for_each(|_| self.regions.random_step(rng));
    }

    /// Restores all network links, and waits until no region reports a replication backlog.
    pub(super) fn settle(&mut self) {
        let count = self.plan.regions;
        (0..count * count).for_each(|it| self.regions.set_reachable(it / count, it % count, true));
        let mut behind = Vec::new();
        for _ in 0..400 {
            let stats = Vec::from_iter((0..self.listed).flat_map(|region| self.stats(region)));
            let replicators = stats
                .into_iter()
                .flat_map(|it| it.replicators.into_values());
            behind = Vec::from_iter(
                replicators
                    .filter_map(|it| it.outbound)
                    .filter(|it| it.backlog > 0),
            );
            if behind.is_empty() {
                return;
            }
            self.regions.pass(500, 500);
        }
        panic!("replication stands still: {:?}", behind[0].state);
    }

    pub(super) fn crash(&mut self, rng: &mut Rng, region: usize) {
        self.regions.crash(region, |_, _| {
            rng.pick(&[TornWrite::Nothing, TornWrite::Prefix(30), TornWrite::All])
                .unwrap()
        });
    }

    pub(super) fn disturb(&mut self, rng: &mut Rng, region: usize) {
        let (logs, world) = (self.logs(), self.world(region));
        match rng.below(4) {
            0 => logs
                .iter()
                .for_each(|log| _ = world.request_topic(&log.name, TopicRequest::Unload)),
            1 => _ = world.move_shard(rng.below(2) as u32, rng.below(2) as _),
            _ => self.crash(rng, region),
        }
    }

    pub(super) fn disturb_links(&mut self, rng: &mut Rng, region: usize) {
        for other in (0..self.listed).filter(|it| *it != region) {
            for (from, to) in [(region, other), (other, region)] {
                match rng.below(8) {
                    0 => self.regions.cut(from, to),
                    1 => self.regions.silence(from, to),
                    choice => self.regions.set_reachable(from, to, choice < 4),
                }
            }
        }
    }

    /// Adds the next region to every region's replication clusters, and returns its index.
    pub(super) fn join(&mut self) -> usize {
        self.listed += 1;
        (0..self.listed).for_each(|region| self.configure(region));
        self.listed - 1
    }

    pub(super) fn rebuild(&mut self, region: usize) {
        self.regions.replace(region);
        self.configure(region);
    }

    /// Makes the other regions resend the messages that `region` has lost, as the `replication-gap`
    /// diagnosis advises.
    pub(super) fn fill_gaps(&mut self, region: usize) {
        for other in (0..self.listed).filter(|it| *it != region) {
            // A replicator whose target has lost nothing rejects the reset.
            self.rewind(other, TOPIC, &format!("pulsar.repl.{}", NAMES[region]));
        }
    }

    pub(super) fn rewind(&mut self, region: usize, log: &str, subscription: &str) {
        let request = SubscriptionRequest::ResetTo(CursorResetTarget {
            position: Position::EARLIEST,
            batch_index: -1,
            excluded: false,
        });
        self.world(region).ask(
            log,
            TopicRequest::Subscription {
                name: subscription.into(),
                request,
            },
        );
    }

    /// Splits or merges as the controller does, which may decline. The broker may die at any step.
    pub(super) fn change_layout(&mut self, rng: &mut Rng) {
        let layout = self.layout().unwrap();
        let active = layout.active();
        let change = match active[rng.below(active.len() as u64) as usize..] {
            [one, next, ..] if rng.one_in(2) => LayoutChange::Merge(one.id, next.id),
            ref rest => LayoutChange::Split(rest[0].id),
        };
        self.world(0).run_until_idle();
        let outcome = control::call(
            self.world(0),
            async |it| scalable::change(it, &name(), Some(layout.epoch()), change).await,
            |_| !rng.one_in(60),
        );
        match outcome {
            Some(Ok(())) => {}
            Some(Err(error)) => assert!(
                error.to_string().contains("does not scale automatically"),
                "{error}"
            ),
            None => {
                self.crash(rng, 0);
                let resumed = control::call(
                    self.world(0),
                    async |it| intents::complete_all(it, false).await,
                    |_| true,
                );
                assert!(resumed.is_some());
            }
        }
    }
}
