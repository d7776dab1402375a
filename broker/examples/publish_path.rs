//! Repeatedly publishes the same frames through the receive buffer, the decoder, the engine and an
//! in-memory log, on one core and without sockets, so that `scripts/count-instructions` can count
//! the instructions of the publish path.
//!
//! Usage: `publish_path MODE INPUT COUNT`. MODE is a value of
//! `inProgressRequestFrameMemoryLimitEnabled`. INPUT is one of:
//! - `single`: 1 KiB messages, one per read.
//! - `full`: 1 KiB messages, with reads that fill the buffer.
//! - `split`: 1 KiB messages, with reads of 5,000 bytes, so that each read ends inside a frame.
//! - `large`: 256 KiB messages.
//! - `small`: 128 B messages, a hundred per read.
//! - `dispatch`: like `small`, with an Exclusive consumer that receives and acknowledges each
//!   message and returns its permit.
//! - `shared`: like `dispatch`, with a Shared consumer.
//! - `key-shared`: like `dispatch`, with a Key_Shared consumer and a hundred keys.
//! - `segment`: like `dispatch`, on a segment of a scalable topic.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

use bytes::{Bytes, BytesMut};
use std::io::IoSlice;
use std::net::SocketAddr;
use std::sync::Arc;
use vela_codec::{Accounting, Cumulation, FrameDecoder, IN_PLACE_MIN, Sizes};
use vela_engine::{
    ConnId, Engine, EngineConfig, Now, PerCoreMetadataCache, ServiceAddress, Settings,
    SocketReadMode,
};
use vela_engine::{ConnectionOutput as _, PerCoreBrokerEngine as _};
use vela_limiter::{BufferMemory, MemoryLimiter, Mode, over_share};
use vela_log::wal::{Wal, WalEvent};
use vela_log::{ShardLog, ShardLogConfig, ShardState};
use vela_proto::command_subscribe::SubType;
use vela_simulator::client::say;
use vela_test_support::memory::{MemoryWal, MemoryWalOptions};

/// Limit on retained receive memory, in bytes. This benchmark stays far below it.
const LIMIT: i64 = 256 << 20;

/// Reports receive buffer allocations to the memory limiter, as the real runtime does.
struct LimiterAccounting(Arc<MemoryLimiter>);

impl Accounting for LimiterAccounting {
    fn allocated(&self, bytes: usize) {
        self.0.allocated(bytes);
    }

    fn released(&self, bytes: usize) {
        self.0.released(bytes);
    }
}

struct PublishPathDriver {
    engine: Engine,
    wal: MemoryWal,
    conn: ConnId,
    limiter: Arc<MemoryLimiter>,
    accounting: Option<Arc<dyn Accounting>>,
    cumulation: Cumulation,
    decoder: FrameDecoder,
    now: Now,
    /// Maximum number of bytes per read.
    read_max: usize,
    /// Number of bytes sent to the client.
    sent: usize,
    /// The bytes sent to the client, captured only while this is `Some`.
    heard: Option<Vec<u8>>,
    events: Vec<WalEvent>,
}

impl PublishPathDriver {
    fn new(mode: Mode, read_max: usize) -> Self {
        let memory = Arc::new(BufferMemory::new(2 * LIMIT as u64));
        let limiter = Arc::new(MemoryLimiter::new(mode, LIMIT, memory));
        let accounting = limiter
            .counts()
            .then(|| Arc::new(LimiterAccounting(Arc::clone(&limiter))) as Arc<dyn Accounting>);
        let wal = MemoryWal::new(0, 1, MemoryWalOptions::default(), None);
        let shard = ShardLogConfig::default();
        let mut metadata = PerCoreMetadataCache::default();
        metadata.apply(
            "namespace/public/default",
            Some(&Bytes::from_static(b"{}")),
            "",
        );
        let config = EngineConfig {
            core: 0,
            routing: Arc::default(),
            settings: Arc::new(Settings::default()),
            service: ServiceAddress {
                advertised: None,
                port: 6650,
                ..ServiceAddress::default()
            },
            log_budget: shard.budget_bytes,
            rates: Arc::new(vela_system::RateLimiterRegistry::default()),
        };
        let shards = vec![(
            0,
            ShardLog::new(0, 1, wal.next_seq(), shard),
            ShardState::default(),
        )];
        let mut engine = Engine::new(config, shards, metadata);
        let now = Now {
            ms: 1_000,
            wall_ms: 1_700_000_000_000,
        };
        let peer = SocketAddr::from(([127, 0, 0, 1], 40_000));
        let conn = engine.accept(peer, SocketAddr::from(([127, 0, 0, 1], 6650)), now);
        Self {
            decoder: FrameDecoder::new(engine.max_frame()),
            cumulation: Cumulation::new(Sizes::default(), accounting.clone()),
            engine,
            wal,
            conn,
            limiter,
            accounting,
            now,
            sent: 0,
            heard: None,
            read_max,
            events: Vec::new(),
        }
    }

    /// Receives all of `bytes` in the largest possible reads, each followed by an event loop
    /// iteration.
    fn receive(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let n = self.read(bytes);
            bytes = &bytes[n..];
            self.hand_on();
            self.turn();
        }
    }

    /// Performs one read, following the same rules as the real runtime. Returns the number of bytes
    /// read.
    fn read(&mut self, bytes: &[u8]) -> usize {
        assert_eq!(self.engine.read_rule(self.conn), SocketReadMode::Read);
        assert!(self.engine.wants_frames(self.conn));
        let tight = self.limiter.is_throttled()
            || self.limiter.is_crowded()
                && over_share(self.decoder.retained() as u64, 1, LIMIT, true);
        assert!(!tight, "nothing here may come near the limit");
        let in_place = self
            .decoder
            .missing()
            .is_some_and(|missing| missing >= IN_PLACE_MIN);
        let space = match in_place {
            true => self.decoder.missing_space(1).unwrap(),
            false => self.cumulation.space(),
        };
        let n = space.len().min(bytes.len()).min(self.read_max);
        space[..n].copy_from_slice(&bytes[..n]);
        match in_place {
            true => self.decoder.advance(n),
            false => self.decoder.push(self.cumulation.read(n)),
        }
        n
    }

    fn hand_on(&mut self) {
        while self.engine.wants_frames(self.conn) {
            match self.decoder.next_frame().unwrap() {
                Some(frame) => self.engine.frame(self.conn, frame, self.now),
                None => break,
            }
        }
        self.decoder.settle(self.accounting.as_ref());
        self.engine.end_of_read(self.now);
    }

    /// Runs event loop iterations until no work is left. Log writes are committed and output is
    /// sent immediately.
    fn turn(&mut self) {
        loop {
            let more = self.engine.end_of_turn(self.now);
            let effects = std::mem::take(self.engine.effects());
            self.engine.effects().mail = vec![Vec::new()];
            assert!(effects.close.is_empty(), "the engine gave the client up");
            let mut busy = more;
            for (_, chunk) in effects.writes {
                self.wal.submit(chunk).unwrap();
                self.wal.complete_one();
                busy = true;
            }
            for (_, seq, bytes) in effects.checkpoints {
                self.wal.put_checkpoint(seq, seq, bytes).unwrap();
                self.wal.complete_checkpoint();
                busy = true;
            }
            for request in effects.metadata {
                let value = request.value.as_ref();
                self.engine.metadata_changed(&request.key, value);
                self.engine.metadata_done(request.token, Ok(true), self.now);
                busy = true;
            }
            let mut events = std::mem::take(&mut self.events);
            self.wal.poll(&mut events);
            for event in events.drain(..) {
                match event {
                    WalEvent::Committed { upto } => self.engine.committed(0, upto, upto, self.now),
                    WalEvent::Checkpoint { token, result } => {
                        result.unwrap();
                        let segments = self.wal.segments();
                        self.engine.checkpoint_done(0, token, &segments, self.now);
                    }
                    WalEvent::Failed { error } => panic!("the log failed: {error}"),
                    _ => {}
                }
                busy = true;
            }
            self.events = events;
            self.send();
            if !busy {
                return;
            }
        }
    }

    fn send(&mut self) {
        let before = self.sent;
        while let Some(out) = self.engine.output(self.conn) {
            let mut slices = [IoSlice::new(&[]); 16];
            let used = out.io_slices(&mut slices);
            let n = slices[..used].iter().map(|slice| slice.len()).sum();
            if n == 0 {
                break;
            }
            if let Some(heard) = &mut self.heard {
                slices[..used]
                    .iter()
                    .for_each(|it| heard.extend_from_slice(it));
            }
            out.consume(n);
            self.sent += n;
        }
        if self.sent > before {
            self.engine.sent(self.conn, self.now);
        }
    }
}

/// The function whose instructions are counted: receives each of `calls` completely, including all
/// resulting work.
#[inline(never)]
fn publish_all(driver: &mut PublishPathDriver, calls: &[Bytes]) {
    for frames in calls {
        driver.receive(frames);
    }
}

/// Creates a scalable topic with the subscription `s`, and returns its only segment.
fn scalable(driver: &mut PublishPathDriver) -> &'static str {
    let record = vela_engine::scalable::ScalableTopic::new(1, 4, 0).write();
    let subscription = Bytes::from_static(br#"{"since":0,"queue":false}"#);
    let engine = &mut driver.engine;
    engine.metadata_changed("scalable/public/default/counted", Some(&record.into()));
    engine.metadata_changed(
        "scalable-subscription/public/default/counted/s",
        Some(&subscription),
    );
    "segment://public/default/counted/0000-ffff-0"
}

/// Subscribes, and publishes `count` messages for delivery. Returns the first message's position.
fn subscribe(
    driver: &mut PublishPathDriver,
    topic: &str,
    sub_type: SubType,
    count: usize,
) -> (u64, u64) {
    let mut subscribe = say::subscribe(topic, "s", false, 1, 2);
    subscribe.sub_type = sub_type as i32;
    driver.receive(&say::bytes(&say::subscribe_command(subscribe)));
    driver.heard = Some(Vec::new());
    let message = say::send(1, 7, None, 1_700_000_000_000, b"x");
    driver.receive(&message);
    let heard = driver.heard.take().unwrap();
    let size = u32::from_be_bytes(heard[4..8].try_into().unwrap()) as usize;
    let answer = vela_codec::decode_command(&heard[8..8 + size]).unwrap();
    let id = answer.send_receipt.unwrap().message_id.unwrap();
    for _ in 1..count {
        driver.receive(&message);
    }
    driver.receive(&say::bytes(&say::flow(1, 1000)));
    (id.ledger_id, id.entry_id)
}

const INPUTS: &str = "single|full|split|large|small|dispatch|shared|key-shared|segment";

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [mode, input, count] = arguments.as_slice() else {
        panic!("usage: publish_path disabled|tracking|auto|enabled {INPUTS} COUNT");
    };
    let mode: Mode = mode.parse().unwrap();
    let count: usize = count.parse().unwrap();
    let (size, per_call, read_max) = match input.as_str() {
        "single" => (1024, 1, usize::MAX),
        "full" => (1024, 1000, usize::MAX),
        "split" => (1024, 1000, 5000),
        "large" => (256 * 1024, 1, usize::MAX),
        "small" | "dispatch" | "shared" | "key-shared" | "segment" => (128, 100, usize::MAX),
        other => panic!("no input is called {other}: use {INPUTS}"),
    };
    let sub_type = match input.as_str() {
        "dispatch" | "segment" => Some(SubType::Exclusive),
        "shared" => Some(SubType::Shared),
        "key-shared" => Some(SubType::KeyShared),
        _ => None,
    };
    assert!(
        count.is_multiple_of(per_call),
        "COUNT is a multiple of {per_call} for {input}"
    );

    let mut driver = PublishPathDriver::new(mode, read_max);
    let topic = match input.as_str() {
        "segment" => scalable(&mut driver),
        _ => "persistent://public/default/counted",
    };
    driver.receive(&say::bytes(&say::connect()));
    driver.receive(&say::bytes(&say::producer(topic, 1, 1, Some("p"))));
    let mut frames = BytesMut::new();
    for n in 0..per_call {
        let key = (sub_type == Some(SubType::KeyShared)).then(|| format!("device-{n}"));
        let payload = vec![b'x'; size];
        let send = say::send_keyed(1, 7, None, 1_700_000_000_000, key.as_deref(), &payload);
        frames.extend_from_slice(&send);
    }
    // Warm up first, so that one-time allocations are not counted as per-message cost.
    let warm = 2000usize.div_ceil(per_call).min(count / per_call);
    let mut calls = vec![frames.clone().freeze(); warm + count / per_call];
    if let Some(sub_type) = sub_type {
        let (ledger, mut entry) = subscribe(&mut driver, topic, sub_type, per_call);
        for call in &mut calls {
            // Each call acknowledges the messages that the previous call published.
            let ids = (entry..entry + per_call as u64).map(|entry| say::id(ledger, entry));
            let ack = say::ack(1, ids.collect(), false, None);
            entry += per_call as u64;
            let flow = say::flow(1, per_call as u32);
            *call = [&say::bytes(&ack)[..], &say::bytes(&flow), &frames]
                .concat()
                .into();
        }
    }
    let (warm, counted) = calls.split_at(warm);
    publish_all_warm(&mut driver, warm);
    let before = driver.engine.stats().counters;
    let (sent, retained) = (driver.sent, driver.limiter.retained());
    publish_all(&mut driver, counted);

    let after = driver.engine.stats().counters;
    let published = after.messages_in - before.messages_in;
    assert_eq!(published, count as u64, "every message is published");
    assert!(driver.sent > sent, "and has its receipt");
    let consumed = if sub_type.is_some() { published } else { 0 };
    assert_eq!(after.messages_out - before.messages_out, consumed);
    assert_eq!(after.acks - before.acks, consumed);
    let counted = driver.limiter.retained();
    driver.cumulation.release_idle();
    let left = driver.limiter.retained();
    println!(
        "mode={} input={input} messages={published} receipt_bytes={} retained_before={retained} retained_after={counted} idle={left} {:?}",
        mode.name(),
        driver.sent - sent,
        driver.limiter.transitions(),
    );
    assert_eq!(left, 0, "all receive memory is given back");
}

/// A copy of `publish_all` for the warm-up, under a name whose instructions are not counted.
#[inline(never)]
fn publish_all_warm(driver: &mut PublishPathDriver, calls: &[Bytes]) {
    for frames in calls {
        driver.receive(frames);
    }
}
