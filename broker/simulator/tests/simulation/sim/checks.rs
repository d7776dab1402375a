//! The invariants of a seeded run: at any moment, and when the world is idle.

use super::*;

impl Run {
    /// Checks the invariants that hold at any moment.
    pub(super) fn check(&mut self) {
        let max_read = self.world.config.sizes.max;
        for index in 0..self.actors.len() {
            let Some(peer) = self.actors[index].peer else {
                continue;
            };
            // A frame is at least 10 bytes long, and all queued frames must have come from a single
            // read.
            assert!(
                self.world.waiting_frames(peer) <= max_read / 10,
                "frames wait beyond one read"
            );
            // Output is bounded by 8 MiB of responses, at which reading stops, plus one window of
            // deliveries per consumer.
            assert!(
                self.world.output_len(peer) < 16 << 20,
                "output grows without bound"
            );
        }
        assert!(self.world.retained.bytes() >= 0);
        let config = &self.world.config;
        for shard in 0..config.shards {
            assert!(
                self.world.log_queue(shard)
                    <= config.shard.in_flight.max(config.write_pace.0 / 4096),
                "more blocks are given out than may be"
            );
        }
    }

    /// Completes everything in progress, including disks and readers, and checks the invariants of an idle world.
    pub(super) fn rest(&mut self) {
        if self.shared.broken {
            // The world never becomes idle on a broken disk, so the broker is restarted.
            self.crash();
        }
        for shard in 0..self.world.config.shards {
            self.world.free_disk(shard);
        }
        for conn in &mut self.world.conns {
            conn.stuck = false;
        }
        self.settle();
        // Changes of active consumers take effect.
        self.world.advance(1000);
        self.settle();
        self.outwait_rates();
        for index in 0..self.actors.len() {
            self.actors[index].ask_stats(&mut self.world, &self.shared, true);
        }
        for sub in &mut self.shared.subs {
            if sub.seeks_open > 0 {
                sub.skipped_numbers = self.shared.published.sent.len() as u64;
                sub.seeks_open = 0;
            }
        }
        self.settle();
        for sub in &mut self.shared.subs {
            sub.loose = false;
            sub.at_rest();
        }
        self.check_progress();
        self.check_books();
        for actor in &self.actors {
            assert!(actor.is_idle(), "no answer came: {actor:?}");
            if let Some(peer) = actor.peer {
                assert_eq!(
                    (self.world.unread(peer), self.world.waiting_frames(peer)),
                    (0, 0),
                    "a connection is held for ever"
                );
            }
        }
        for core in 0..self.world.config.cores {
            assert!(
                self.world.engine(core).is_quiet(),
                "core {core} is not quiet"
            );
        }
        assert_eq!(self.world.mail_len(), 0);
        assert_eq!(
            self.world.retained_bytes(),
            0,
            "receive memory is alive, and nothing is under way"
        );
        assert_eq!(
            self.world.totals().counters.protocol_errors,
            0,
            "a well-behaved client was cut off"
        );
        let mine = self.actors.iter().filter(|a| a.peer.is_some()).count() as u64;
        assert_eq!(self.world.totals().connections, mine);
        assert!(
            self.world.totals().moved_sessions <= mine * u64::from(self.world.config.cores),
            "the place of an ended session is still known"
        );
        let producers: usize = self.actors.iter().map(|a| a.producers.len()).sum();
        let consumers: usize = self.actors.iter().map(|a| a.consumers.len()).sum();
        assert_eq!(
            (self.world.totals().producers, self.world.totals().consumers),
            (producers as u64, consumers as u64)
        );
    }

    /// Lets time pass until no subscription waits for a dispatch rate.
    fn outwait_rates(&mut self) {
        for _ in 0..10_000 {
            let waits =
                |topic: &String| crate::dispatch_rates::is_throttled(&mut self.world, topic);
            if !self.throttled || !self.shared.topics.iter().any(waits) {
                return;
            }
            self.world.advance(1000);
            self.settle();
        }
        panic!("a dispatch rate holds a subscription for ever");
    }

    /// Checks that a consumer with permits has received every entry that is neither pending at a
    /// consumer nor acknowledged.
    fn check_progress(&self) {
        let settings = &self.world.config.settings;
        let limits = settings
            .policies
            .max_unacked_per_consumer
            .max(settings.policies.max_unacked_per_subscription);
        if limits > 0 {
            return;
        }
        for (index, sub) in self.shared.subs.iter().enumerate() {
            let mut consumers = self
                .actors
                .iter()
                .flat_map(|actor| actor.consumers.values());
            let has_credit = |c: &Consumer| {
                c.opening.is_none() && c.given > c.taken && (c.active || !sub.failover)
            };
            if sub.holders_unknown || !consumers.any(|c| c.sub == index && has_credit(c)) {
                continue;
            }
            // Entries sent to the active consumer count as held by it, even if another consumer received its copy
            // later.
            let served: Vec<&Consumer> = self
                .actors
                .iter()
                .flat_map(|actor| actor.consumers.values())
                .filter(|c| c.sub == index && c.active && sub.failover)
                .collect();
            if let Some(keys) = &sub.keys {
                // The broker chooses the owner of a key, so all consumers must have credit. Waiting entries may use up
                // the look-ahead.
                let mut consumers = self
                    .actors
                    .iter()
                    .flat_map(|actor| actor.consumers.values());
                let far = settings.key_shared_look_ahead_msg_in_replay_threshold_per_consumer == 0;
                if !consumers.all(|c| c.sub != index || has_credit(c)) || !(far || keys.are_free())
                {
                    continue;
                }
            }
            for (number, sent) in (0..).zip(&self.shared.published.sent) {
                if sent.topic == sub.topic && sent.receipt {
                    let at = sent.at.unwrap();
                    let late = settings.policies.delayed.tick_ms / 8 + 1;
                    let waits = sub.shared && sent.due + late > self.world.now.wall_ms;
                    let drains = sub.keys.as_ref().is_some_and(|k| k.may_drain(number));
                    assert!(
                        drains
                            || waits
                            || !sub.is_loose_end(number, at)
                            || served.iter().any(|c| c.holds.contains_key(&at)),
                        "message {number} at {at:?} is held by nobody on {}, and a consumer has credit: {:?}",
                        sub.name,
                        (sub.shared, sub.failover, &sub.keys)
                    );
                }
            }
        }
    }

    /// When idle, the broker's account of each consumer matches its client's: permits granted, and messages delivered.
    fn check_books(&self) {
        let mut theirs: Vec<(u64, i64, i64)> = Vec::new();
        for core in 0..self.world.config.cores {
            let accounts = self.world.engine(core).audit().unwrap();
            theirs.extend(
                accounts
                    .iter()
                    .map(|b| (b.client.id, b.granted as i64, b.delivered as i64)),
            );
        }
        let consumers = self.actors.iter().flat_map(|actor| &actor.consumers);
        let mut ours: Vec<(u64, i64, i64)> =
            consumers.map(|(id, c)| (*id, c.given, c.taken)).collect();
        theirs.sort_unstable();
        ours.sort_unstable();
        assert_eq!(theirs, ours, "the broker's books, and the clients'");
    }
}
