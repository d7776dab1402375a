//! The `produce` command of `vela-client`.

use super::args::{Compression, Connection, Produce};
use super::lines::InputLineReader;
use super::progress::{CliProgressReporter, MessageRateLimiter};
use super::value::CliPayloadSchema;
use super::{CliExitError, InterruptListener, connect};
use crate::message::Outgoing;
use crate::{Client, CompressionType, Producer, SendFuture};
use bytes::Bytes;
use std::collections::VecDeque;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;
use tokio::fs::File;
use tokio::io::{AsyncBufRead, BufReader};
use tokio::sync::mpsc;

/// Maximum number of receipts awaited in the background. Beyond it, sending waits for the oldest
/// receipt.
const RECEIPTS: usize = 100_000;
/// Maximum value of `--size` in bytes. Larger sizes are rejected before any memory is allocated.
const LONGEST_SIZE: usize = 1 << 30;

pub(super) async fn run(
    connection: &Connection,
    arguments: &Produce,
    mut interrupt: InterruptListener,
) -> Result<(), CliExitError> {
    if arguments.messages.is_empty()
        && arguments.files.is_empty()
        && !arguments.lines
        && arguments.size.is_none()
    {
        return Err(CliExitError::usage(
            "nothing to send: give --messages, --files, --lines or --size",
        ));
    }
    let client = connect(connection).await?;
    let opening = producer(&client, arguments);
    let Some(producer) = interrupt.unless(opening).await else {
        return Ok(());
    };
    let producer = producer?;
    let (receipts, waiting) = mpsc::channel(RECEIPTS);
    let progress = CliProgressReporter::new("produced", connection.quiet, connection.json);
    let counting = tokio::spawn(count(waiting, progress));
    let sent = send_all(
        &producer,
        arguments,
        &receipts,
        &mut interrupt,
        connection.quiet,
    )
    .await;
    drop(receipts);
    let flushed = interrupt.unless(producer.flush()).await;
    // After an interrupt, close the client instead of waiting for the pending sends.
    if flushed.is_none() {
        client.close();
    }
    let (progress, first_failure) = counting
        .await
        .map_err(|error| CliExitError::new(error.to_string()))?;
    progress.finish(interrupt.came());
    let refusal = producer.last_refusal();
    let cause = refusal.map_or(String::new(), |error| format!(". Before that: {error}"));
    if flushed.is_some() {
        let _ = producer.close().await;
    }
    sent?;
    match first_failure {
        Some(error) if !interrupt.came() => Err(CliExitError::new(format!(
            "{} messages failed; the first: {error}{cause}",
            progress.failed
        ))),
        _ => Ok(()),
    }
}

async fn producer(client: &Client, arguments: &Produce) -> crate::Result<Producer<Bytes>> {
    let mut builder = client
        .producer(&arguments.topic)
        .schema(CliPayloadSchema::for_sending(client, arguments).await?)
        .send_timeout(arguments.send_timeout)
        .block_if_queue_full(!arguments.fail_fast)
        .compression(match arguments.compression {
            Compression::None => CompressionType::None,
            Compression::Lz4 => CompressionType::Lz4,
            Compression::Zlib => CompressionType::Zlib,
            Compression::Zstd => CompressionType::Zstd,
            Compression::Snappy => CompressionType::Snappy,
        });
    if let Some(name) = &arguments.producer_name {
        builder = builder.name(name);
    }
    builder = if arguments.disable_batching {
        builder.batching(false).chunking(arguments.chunking)
    } else {
        builder
            .batching_max_messages(arguments.batching_max_messages as usize)
            .batching_max_bytes(arguments.batching_max_bytes)
            .batching_max_publish_delay(arguments.batching_max_publish_delay)
    };
    builder.build().await
}

/// Awaits the receipts in send order, and returns the progress counters and the first failure.
async fn count(
    mut receipts: mpsc::Receiver<(SendFuture, usize)>,
    mut progress: CliProgressReporter,
) -> (CliProgressReporter, Option<crate::Error>) {
    let mut first_failure = None;
    let mut tick = tokio::time::interval(Duration::from_secs(1));
    let mut pending: VecDeque<(SendFuture, usize)> = VecDeque::new();
    loop {
        while pending.len() < RECEIPTS
            && let Ok(next) = receipts.try_recv()
        {
            pending.push_back(next);
        }
        let Some((receipt, bytes)) = pending.front_mut() else {
            tokio::select! {
                next = receipts.recv() => match next {
                    Some(next) => pending.push_back(next),
                    None => break,
                },
                _ = tick.tick() => progress.tick(),
            }
            continue;
        };
        tokio::select! {
            ended = receipt => {
                match ended {
                    Ok(_) => progress.done(*bytes),
                    Err(error) => {
                        progress.failed += 1;
                        first_failure.get_or_insert(error);
                    }
                }
                pending.pop_front();
            }
            _ = tick.tick() => progress.tick(),
        }
    }
    (progress, first_failure)
}

struct CliMessageSender<'a> {
    producer: &'a Producer<Bytes>,
    arguments: &'a Produce,
    receipts: &'a mpsc::Sender<(SendFuture, usize)>,
    interrupt: &'a mut InterruptListener,
    pace: MessageRateLimiter,
    number: u64,
    quiet: bool,
}

/// Whether to continue sending.
enum SendLoopAction {
    Go,
    Stop,
}

impl CliMessageSender<'_> {
    async fn send(&mut self, payload: Bytes) -> Result<SendLoopAction, CliExitError> {
        if let Some(at) = self.pace.next() {
            let sleep = tokio::time::sleep_until(at.into());
            if self.interrupt.unless(sleep).await.is_none() {
                return Ok(SendLoopAction::Stop);
            }
        }
        let bytes = payload.len();
        let mut message =
            Outgoing::new(payload).properties(self.arguments.properties.iter().cloned());
        if let Some(key) = &self.arguments.key {
            message = message.key(key.replace("{n}", &self.number.to_string()));
        }
        if let Some(delay) = self.arguments.deliver_after {
            message = message.deliver_after(delay);
        }
        self.number += 1;
        let Some(receipt) = self.interrupt.unless(self.producer.send(message)).await else {
            return Ok(SendLoopAction::Stop);
        };
        let queued = self.receipts.send((receipt?, bytes));
        match self.interrupt.unless(queued).await {
            Some(Ok(())) => Ok(SendLoopAction::Go),
            _ => Ok(SendLoopAction::Stop),
        }
    }

    /// Sends each line of `input` as a message. `name` identifies the input in errors.
    async fn send_lines(
        &mut self,
        name: &str,
        input: impl AsyncBufRead + Unpin,
    ) -> Result<SendLoopAction, CliExitError> {
        let mut lines = InputLineReader::new(input);
        loop {
            let Some(read) = self.interrupt.unless(lines.next()).await else {
                return Ok(SendLoopAction::Stop);
            };
            let read = read.map_err(|error| CliExitError::new(format!("{name}: {error}")))?;
            let Some(line) = read else {
                break;
            };
            if line.is_empty() && self.arguments.skip_empty_lines {
                continue;
            }
            let sent = self
                .send(line.into())
                .await
                .map_err(|failure| CliExitError {
                    text: format!("{name}: line {}: {}", lines.number, failure.text),
                    ..failure
                });
            if matches!(sent?, SendLoopAction::Stop) {
                return Ok(SendLoopAction::Stop);
            }
        }
        if lines.empty > 0 && !self.arguments.skip_empty_lines && !self.quiet {
            let _ = writeln!(
                std::io::stderr().lock(),
                "{name}: empty lines were sent as {} empty messages; --skip-empty-lines leaves them out",
                lines.empty
            );
        }
        Ok(SendLoopAction::Go)
    }
}

async fn send_all(
    producer: &Producer<Bytes>,
    arguments: &Produce,
    receipts: &mpsc::Sender<(SendFuture, usize)>,
    interrupt: &mut InterruptListener,
    quiet: bool,
) -> Result<(), CliExitError> {
    let mut payloads: Vec<Bytes> = arguments
        .messages
        .iter()
        .cloned()
        .map(Bytes::from)
        .collect();
    if let Some(size) = arguments.size {
        if size > LONGEST_SIZE {
            return Err(CliExitError::usage(format!(
                "--size {size}: at most {LONGEST_SIZE} bytes are allowed, and no broker accepts more; use a smaller size"
            )));
        }
        payloads.push((0u8..=255).cycle().take(size).collect());
    }
    if !arguments.lines {
        for path in &arguments.files {
            payloads.push(
                tokio::fs::read(path)
                    .await
                    .map_err(|error| of_file(path, &error))?
                    .into(),
            );
        }
    }
    let mut sender = CliMessageSender {
        producer,
        arguments,
        receipts,
        interrupt,
        pace: MessageRateLimiter::new(arguments.rate),
        number: 0,
        quiet,
    };
    if arguments.lines {
        for path in &arguments.files {
            let file = File::open(path)
                .await
                .map_err(|error| of_file(path, &error))?;
            let name = path.display().to_string();
            let sent = sender.send_lines(&name, BufReader::new(file)).await?;
            if matches!(sent, SendLoopAction::Stop) {
                return Ok(());
            }
        }
        if arguments.files.is_empty() {
            let input = BufReader::new(tokio::io::stdin());
            if matches!(
                sender.send_lines("standard input", input).await?,
                SendLoopAction::Stop
            ) {
                return Ok(());
            }
        }
    }
    let mut round = 0;
    while !payloads.is_empty() && (arguments.num_produce == 0 || round < arguments.num_produce) {
        round += 1;
        for payload in &payloads {
            if matches!(sender.send(payload.clone()).await?, SendLoopAction::Stop) {
                return Ok(());
            }
        }
    }
    Ok(())
}

fn of_file(path: &Path, error: &std::io::Error) -> CliExitError {
    CliExitError::new(format!("{}: {error}", path.display()))
}
