//! Benchmarks consume-transform-produce transactions with `vela-client`, against one or more
//! brokers in turn.
//!
//! Each worker has its own input topic, which it refills outside its transactions. All workers
//! share one output topic. A transaction concurrently sends one output and acknowledges one input,
//! and then commits.

use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use clap::Args;
use tokio::task::JoinSet;
use vela_client::{Client, Consumer, Message, Producer, SubscriptionType};
use vela_system::wall_ms;

use crate::error::{BenchErrorContext as _, Result, fail};

/// Number of input messages that are published ahead of a worker's consumption.
const AHEAD: u64 = 100;
/// Payload size in bytes.
const SIZE: usize = 128;
/// The transaction timeout, also used as the timeout for receiving a message.
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(crate) struct TransactionsArgs {
    /// Broker with transactions enabled; repeat the flag to compare several brokers
    #[arg(long, default_value = "pulsar://127.0.0.1:6650", value_name = "URL")]
    url: Vec<String>,
    /// Numbers of concurrent transactions; each value is measured separately
    #[arg(long, default_value = "16,1", value_name = "LIST", value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..=1000))]
    workers: Vec<u16>,
    /// Duration of the load before each measurement
    #[arg(long, default_value = "20s", value_name = "TIME", value_parser = vela_input::duration)]
    warmup: Duration,
    /// Duration of each measurement
    #[arg(long, default_value = "15s", value_name = "TIME", value_parser = vela_input::duration)]
    duration: Duration,
}

/// Runs the benchmark and prints a Markdown table. Returns `false` unless exactly one output
/// message was produced for every consumed input message.
pub(crate) fn run(args: &TransactionsArgs) -> Result<bool> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime
        .enable_all()
        .build()
        .context(|| "cannot start a runtime".into())?;
    println!(
        "| broker | workers | transactions/s | commit p50, ms | commit p99, ms | exactly once |"
    );
    println!("|---|---|---|---|---|---|");
    let mut valid = true;
    for &workers in &args.workers {
        for url in &args.url {
            let (mut commits, exact) = runtime
                .block_on(measure(args, url, workers))
                .context(|| url.clone())?;
            commits.sort_unstable();
            let [Some(p50), Some(p99)] =
                [50, 99].map(|percent| commits.get(commits.len() * percent / 100))
            else {
                if !exact {
                    println!("| {url} | {workers} | 0 | - | - | NO |");
                    valid = false;
                    continue;
                }
                return fail(format!(
                    "{url}: no transaction was committed in the measured time"
                ));
            };
            println!(
                "| {url} | {workers} | {:.0} | {:.2} | {:.2} | {} |",
                commits.len() as f64 / args.duration.as_secs_f64(),
                p50.as_secs_f64() * 1e3,
                p99.as_secs_f64() * 1e3,
                if exact { "yes" } else { "NO" },
            );
            valid &= exact;
        }
    }
    Ok(valid)
}

/// Runs transactions against one broker. Returns the commit latencies after the warm-up, and
/// whether exactly one output message was produced for every consumed input message.
async fn measure(
    args: &TransactionsArgs,
    url: &str,
    count: u16,
) -> vela_client::Result<(Vec<Duration>, bool)> {
    let client = Client::builder(url).build().await?;
    let prefix = format!("vela-bench-txn-{}", wall_ms());
    let outputs = subscribe(&client, &prefix).await?;
    outputs.pause();
    let mut workers = Vec::new();
    for number in 0..count {
        let topic = format!("{prefix}-{number}");
        workers.push(TransactionLoadWorker {
            number,
            inputs: subscribe(&client, &topic).await?,
            feeder: client.producer(&topic).batching(false).build().await?,
            outputs: client.producer(&prefix).batching(false).build().await?,
        });
    }
    let begin = Instant::now() + args.warmup;
    let end = begin + args.duration;
    let tasks: JoinSet<_> = workers
        .into_iter()
        .map(|worker| worker.run(begin, end))
        .collect();
    let (mut commits, mut committed, mut exact) = (Vec::new(), 0, true);
    for tally in tasks.join_all().await {
        let tally = tally?;
        commits.extend(tally.commits);
        committed += tally.committed;
        exact &= tally.in_order;
    }
    outputs.resume();
    let mut next = vec![0; count.into()];
    for _ in 0..committed {
        let Ok(output) = tokio::time::timeout(PATIENCE, outputs.receive()).await else {
            return Ok((commits, false));
        };
        let output = output?;
        let mut bytes = output.payload().clone();
        let expected = bytes
            .try_get_u16()
            .ok()
            .and_then(|worker| next.get_mut(usize::from(worker)));
        exact &= expected.is_some_and(|next| {
            bytes.try_get_u64().ok() == Some(std::mem::replace(next, *next + 1))
        });
        outputs.ack(&output).await?;
    }
    exact &= outputs
        .batch_receive(1, Duration::from_millis(200))
        .await?
        .is_empty();
    outputs.unsubscribe().await?;
    Ok((commits, exact))
}

async fn subscribe(client: &Client, topic: &str) -> vela_client::Result<Consumer<Bytes>> {
    let consumer = client.consumer().topic(topic).subscription("bench");
    consumer
        .subscription_type(SubscriptionType::Shared)
        .build()
        .await
}

struct TransactionLoadWorker {
    number: u16,
    inputs: Consumer<Bytes>,
    feeder: Producer<Bytes>,
    outputs: Producer<Bytes>,
}

struct TransactionWorkerStats {
    /// The commit latencies of the measurement window.
    commits: Vec<Duration>,
    /// Number of committed transactions, including the warm-up.
    committed: u64,
    /// Whether every message of the worker's input topic was received exactly once and in order.
    in_order: bool,
}

impl TransactionLoadWorker {
    async fn run(
        self,
        begin: Instant,
        end: Instant,
    ) -> vela_client::Result<TransactionWorkerStats> {
        for sequence in 0..AHEAD {
            self.feeder.send(self.payload(sequence)).await?.detach();
        }
        self.feeder.flush().await?;
        let (mut commits, mut committed, mut in_order) = (Vec::new(), 0, true);
        while Instant::now() < end {
            let input = self.input().await?;
            if *input.payload() != self.payload(committed) {
                // The broker would refuse to acknowledge a duplicate, and that error would hide
                // the finding.
                in_order = false;
                break;
            }
            self.feeder
                .send(self.payload(committed + AHEAD))
                .await?
                .detach();
            let transaction = self.inputs.client().begin_transaction(PATIENCE).await?;
            let send = async {
                transaction
                    .send(&self.outputs, input.payload().clone())
                    .await?
                    .await
            };
            tokio::try_join!(send, transaction.ack(&self.inputs, &input))?;
            let asked = Instant::now();
            transaction.commit().await?;
            let answered = Instant::now();
            if (begin..end).contains(&answered) {
                commits.push(answered - asked);
            }
            committed += 1;
        }
        self.feeder.close().await?;
        self.inputs.unsubscribe().await?;
        Ok(TransactionWorkerStats {
            commits,
            committed,
            in_order,
        })
    }

    async fn input(&self) -> vela_client::Result<Message<Bytes>> {
        let input = tokio::time::timeout(PATIENCE, self.inputs.receive()).await;
        input.map_err(|_| vela_client::Error::Timeout {
            what: "an input",
            millis: PATIENCE.as_secs() * 1000,
        })?
    }

    fn payload(&self, sequence: u64) -> Vec<u8> {
        let mut payload = [&self.number.to_be_bytes()[..], &sequence.to_be_bytes()].concat();
        payload.resize(SIZE, 0);
        payload
    }
}
