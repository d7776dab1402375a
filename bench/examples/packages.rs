//! Benchmarks the broker's own implementations against the third-party crates that could replace
//! them. `docs/design.md` has the conclusions.
//!
//! `cargo run --release -p vela-bench --example packages`
//!
//! The figures are CPU time of this thread, including kernel time. Each is the median of several
//! rounds in which the two implementations alternate.

use std::error::Error;
use std::hint::black_box;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use io_uring::IoUring;
use io_uring::types::{SubmitArgs, Timespec};
use metrics::{Key, Label, Level, Metadata, Recorder};
use metrics_exporter_prometheus::PrometheusBuilder;
use nix::errno::Errno;
use nix::time::ClockId;
use prost::Message;
use vela_base::histogram::Histogram;
use vela_codec::hot::{AckView, MetadataView, SendView};
use vela_proto::base_command::Type;
use vela_proto::{BaseCommand, CommandAck, CommandSend, MessageIdData, MessageMetadata};

type ExampleResult<T = ()> = Result<T, Box<dyn Error>>;

const ROUNDS: usize = 7;

fn main() -> ExampleResult {
    println!(
        "{:40} {:>10} {:>10} {:>6}",
        "ns of CPU", "own", "package", "ratio"
    );
    tick()?;
    parsers()?;
    histograms()?;
    exporter()
}

fn cpu_ns(work: impl FnOnce() -> ExampleResult) -> ExampleResult<f64> {
    let now = || ClockId::CLOCK_THREAD_CPUTIME_ID.now().map(Duration::from);
    let start = now()?;
    work()?;
    Ok((now()? - start).as_nanos() as f64)
}

fn median(mut rounds: [f64; ROUNDS]) -> f64 {
    *rounds.select_nth_unstable_by(ROUNDS / 2, f64::total_cmp).1
}

/// Prints the CPU time per operation of both implementations. Each closure must run the number of
/// operations that it is given.
fn compare(
    name: &str,
    count: u32,
    mut own: impl FnMut(u32) -> ExampleResult,
    mut package: impl FnMut(u32) -> ExampleResult,
) -> ExampleResult {
    let (mut ours, mut theirs) = ([0.0; ROUNDS], [0.0; ROUNDS]);
    for (our, their) in ours.iter_mut().zip(&mut theirs) {
        *our = cpu_ns(|| own(count))?;
        *their = cpu_ns(|| package(count))?;
    }
    let [ours, theirs] = [ours, theirs].map(|it| median(it) / f64::from(count));
    println!("{name:40} {ours:10.1} {theirs:10.1} {:6.1}", theirs / ours);
    Ok(())
}

/// Returns a closure that repeats `operation` and keeps the compiler from optimizing the result
/// away.
fn repeated<T>(
    mut operation: impl FnMut(u32) -> ExampleResult<T>,
) -> impl FnMut(u32) -> ExampleResult {
    move |count| {
        for index in 0..count {
            black_box(&operation(index)?);
        }
        Ok(())
    }
}

/// Measures an idle event loop iteration, which only sleeps until the next tick.
fn tick() -> ExampleResult {
    const TICK: Duration = Duration::from_millis(2);
    let (ring, timeout) = (IoUring::new(8)?, Timespec::from(TICK));
    let wait = SubmitArgs::new().timespec(&timeout);
    let executor = glommio::LocalExecutorBuilder::default()
        .io_memory(64 << 10)
        .make()?;
    compare(
        "glommio: a sleep until the next tick",
        250,
        repeated(|_| match ring.submitter().submit_with_args(1, &wait) {
            Err(error) if error.raw_os_error() == Some(Errno::ETIME as i32) => Ok(0),
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(0),
            other => Ok(other?),
        }),
        |count| {
            executor.run(async {
                for _ in 0..count {
                    glommio::timer::sleep(TICK).await;
                }
                Ok(())
            })
        },
    )
}

/// Compares a hand-written parser with prost. prost decodes from `Bytes`, so it can avoid copies,
/// and does not check required fields.
fn parser<M: Message + Default>(
    name: &str,
    message: &M,
    own: impl Fn(&[u8]) -> ExampleResult,
) -> ExampleResult {
    let bytes = Bytes::from_static(message.encode_to_vec().leak());
    compare(
        name,
        (5_000_000 / bytes.len()) as u32,
        repeated(|_| own(black_box(&bytes))),
        repeated(|_| {
            let mut decoded = M::default();
            decoded.merge(black_box(&bytes).clone())?;
            black_box(&decoded);
            Ok(())
        }),
    )
}

fn parsers() -> ExampleResult {
    let send = CommandSend {
        producer_id: 7,
        sequence_id: 1_000_000,
        ..Default::default()
    };
    let send = BaseCommand {
        r#type: Type::Send as i32,
        send: Some(send),
        ..Default::default()
    };
    parser("prost: SEND", &send, |bytes| {
        black_box(&SendView::parse(bytes)?);
        Ok(())
    })?;
    let metadata = MessageMetadata {
        producer_name: "standalone-0-7".into(),
        sequence_id: 1_000_000,
        publish_time: 1_800_000_000_000,
        partition_key: Some("device-1234".into()),
        ..Default::default()
    };
    parser("prost: metadata with a key", &metadata, |bytes| {
        black_box(&MetadataView::parse(bytes)?);
        Ok(())
    })?;
    for ids in [1, 100] {
        let id = |index: u64| MessageIdData {
            ledger_id: 12,
            entry_id: 20_000 + index,
            ..Default::default()
        };
        let ack = CommandAck {
            message_id: (0..ids).map(id).collect(),
            ..Default::default()
        };
        let ack = BaseCommand {
            r#type: Type::Ack as i32,
            ack: Some(ack),
            ..Default::default()
        };
        parser(&format!("prost: ACK of {ids}"), &ack, |bytes| {
            for id in AckView::parse(bytes)?.ids() {
                black_box(&id);
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Compares the broker's histogram with hdrhistogram. Both cover the same range with the same
/// precision (power-of-two buckets).
fn histograms() -> ExampleResult {
    let mut own = Histogram::default();
    let mut package = hdrhistogram::Histogram::<u64>::new_with_max(1 << 24, 0)?;
    let value = |index: u32| u64::from(index.wrapping_mul(0x9e37_79b9) >> (8 + index % 16));
    compare(
        "hdrhistogram: a value",
        5_000_000,
        repeated(|index| {
            black_box(&mut own).record(value(index));
            Ok(())
        }),
        repeated(|index| Ok(black_box(&mut package).record(value(index))?)),
    )?;
    // The package keeps no exact sum of the values, so the broker would need one more counter.
    let counters = (package.distinct_values() + 1) * size_of::<u64>();
    let (name, ours) = ("hdrhistogram: bytes of memory", size_of_val(&own));
    println!(
        "{name:40} {ours:10} {:10}",
        size_of_val(&package) + counters
    );
    Ok(())
}

/// Measures the Prometheus exporter crate with the series of many topics. `scripts/compare scrape`
/// measures the broker's own exporter.
///
/// This is the crate's best case: names and labels are shared, the series are registered
/// beforehand, and the rendered text is not kept.
fn exporter() -> ExampleResult {
    const TOPICS: u32 = 5000;
    const SERIES: u32 = 60;
    let before = peak_kib()?;
    let recorder = PrometheusBuilder::new().build_recorder();
    let origin = Metadata::new("", Level::INFO, None);
    let names = Vec::from_iter(
        (0..SERIES).map(|it| Arc::<str>::from(format!("pulsar_storage_write_series_{it}"))),
    );
    for number in 0..TOPICS {
        let topic = Arc::<str>::from(format!("persistent://public/default/t0-partition-{number}"));
        let labels = vec![
            Label::new("cluster", "standalone"),
            Label::new("namespace", "public/default"),
            Label::new("topic", topic),
        ];
        for name in &names {
            let key = Key::from_parts(Arc::clone(name), labels.clone());
            recorder.register_gauge(&key, &origin).set(1);
        }
    }
    let registered = peak_kib()?;
    let mut rounds = [0.0; ROUNDS];
    for round in &mut rounds {
        *round = cpu_ns(|| Ok(recorder.handle().render_to_write(&mut std::io::sink())?))?;
    }
    let [micros, kept, peak] = [
        median(rounds) / 1000.0,
        registered - before,
        peak_kib()? - before,
    ]
    .map(|it| it / f64::from(TOPICS));
    println!(
        "the exporter, for a topic: {micros:.0} us a scrape, {kept:.1} KiB at rest, {peak:.1} KiB at the peak"
    );
    Ok(())
}

fn peak_kib() -> ExampleResult<f64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let value = status
        .split_whitespace()
        .skip_while(|it| *it != "VmHWM:")
        .nth(1);
    Ok(value.ok_or("/proc/self/status has no VmHWM")?.parse()?)
}
