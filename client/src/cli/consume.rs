//! The `consume` and `read` commands of `vela-client`.

use super::args::{Connection, Consume, Kind, Read, Receive};
use super::output::MessagePrinter;
use super::progress::{CliProgressReporter, MessageRateLimiter};
use super::value::CliPayloadSchema;
use super::{CliExitError, InterruptListener, connect};
use crate::message::Message;
use crate::topic::SCALABLE;
use crate::{Client, Consumer, Reader, StartPosition, SubscriptionType};
use bytes::Bytes;
use std::future::Future;
use std::io::{BufWriter, Stdout, Write as _};
use std::time::Duration;

/// Buffered output is flushed when no further message arrives for this long.
const IDLE: Duration = Duration::from_millis(5);
/// Number of buffered messages at which the output is flushed and the messages are acknowledged.
const UNFLUSHED_MESSAGES: usize = 256;
/// Number of buffered payload bytes at which the output is flushed and the messages are
/// acknowledged.
const UNFLUSHED_BYTES: usize = 64 << 10;

pub(super) async fn consume(
    connection: &Connection,
    arguments: &Consume,
    mut interrupt: InterruptListener,
) -> Result<(), CliExitError> {
    let client = connect(connection).await?;
    let usual = match arguments
        .topic
        .split(',')
        .any(|it| it.starts_with(SCALABLE))
    {
        true => Kind::Shared,
        false => Kind::Exclusive,
    };
    let schema = CliPayloadSchema::for_receiving(&arguments.receive)?;
    let printer = MessagePrinter::new(connection, &arguments.receive, &schema);
    let mut builder = client
        .consumer()
        .schema(schema)
        .subscription(&arguments.subscription_name)
        .subscription_type(match arguments.subscription_type.unwrap_or(usual) {
            Kind::Exclusive => SubscriptionType::Exclusive,
            Kind::Shared => SubscriptionType::Shared,
            Kind::Failover => SubscriptionType::Failover,
            Kind::KeyShared => SubscriptionType::KeyShared,
        })
        .subscription_initial_position(arguments.subscription_position.into())
        .receiver_queue_size(arguments.receive.receiver_queue_size);
    builder = if arguments.regex {
        builder.pattern(&arguments.topic)
    } else {
        builder.topics(arguments.topic.split(','))
    };
    if let Some(name) = &arguments.consumer_name {
        builder = builder.consumer_name(name);
    }
    let Some(consumer) = interrupt.unless(builder.build()).await else {
        return Ok(());
    };
    let consumer = consumer?;
    let ended = receive(
        connection,
        &arguments.receive,
        (printer, &client),
        interrupt,
        &mut &consumer,
        (!arguments.no_ack).then_some(&consumer),
        "consumed",
    )
    .await;
    // Closing the consumer sends its pending grouped acknowledgments.
    let closed = consumer.close().await;
    ended?;
    Ok(closed?)
}

pub(super) async fn read(
    connection: &Connection,
    arguments: &Read,
    mut interrupt: InterruptListener,
) -> Result<(), CliExitError> {
    let start = match (
        arguments.start_publish_time,
        arguments.start_message_id.as_str(),
    ) {
        (Some(time), _) => StartPosition::Time(time),
        (None, "earliest") => StartPosition::Earliest,
        (None, "latest") => StartPosition::Latest,
        (None, id) => StartPosition::Message {
            id: id
                .parse()
                .map_err(|error: crate::Error| CliExitError::usage(error.to_string()))?,
            inclusive: arguments.start_message_id_inclusive,
        },
    };
    let client = connect(connection).await?;
    let schema = CliPayloadSchema::for_receiving(&arguments.receive)?;
    let printer = MessagePrinter::new(connection, &arguments.receive, &schema);
    let mut builder = client
        .reader(&arguments.topic)
        .schema(schema)
        .read_compacted(arguments.compacted)
        .receiver_queue_size(arguments.receive.receiver_queue_size)
        .start(start);
    if let Some(role) = &arguments.subscription_role_prefix {
        builder = builder.subscription_role_prefix(role);
    }
    let opening = async {
        let mut reader = builder.build().await?;
        if start == StartPosition::Latest && arguments.start_message_id_inclusive {
            for (_, id) in reader.last_message_ids().await? {
                reader
                    .seek(StartPosition::Message {
                        id,
                        inclusive: true,
                    })
                    .await?;
            }
        }
        Ok::<_, crate::Error>(reader)
    };
    let Some(reader) = interrupt.unless(opening).await else {
        return Ok(());
    };
    let mut source = ReaderMessageSource {
        reader: reader?,
        until_end: arguments.until_end,
    };
    let ended = receive(
        connection,
        &arguments.receive,
        (printer, &client),
        interrupt,
        &mut source,
        None,
        "read",
    )
    .await;
    let closed = source.reader.close().await;
    ended?;
    Ok(closed?)
}

/// A source of messages: a consumer or a reader.
trait CliMessageSource {
    /// Returns the next message, or `None` if there are no more.
    fn next(&mut self) -> impl Future<Output = crate::Result<Option<Message<Bytes>>>>;
}

impl CliMessageSource for &Consumer<Bytes> {
    async fn next(&mut self) -> crate::Result<Option<Message<Bytes>>> {
        self.receive().await.map(Some)
    }
}

struct ReaderMessageSource {
    reader: Reader<Bytes>,
    until_end: bool,
}

impl CliMessageSource for ReaderMessageSource {
    async fn next(&mut self) -> crate::Result<Option<Message<Bytes>>> {
        if self.until_end && !self.reader.has_message_available().await? {
            return Ok(None);
        }
        self.reader.next().await.map(Some)
    }
}

async fn receive(
    connection: &Connection,
    arguments: &Receive,
    (printer, client): (MessagePrinter, &Client),
    interrupt: InterruptListener,
    source: &mut impl CliMessageSource,
    acknowledger: Option<&Consumer<Bytes>>,
    verb: &'static str,
) -> Result<(), CliExitError> {
    let mut receiving = CliReceiveLoop {
        printer,
        client,
        arguments,
        interrupt,
        out: AckingMessagePrinter {
            writer: BufWriter::new(std::io::stdout()),
            acknowledger,
            unflushed: Vec::new(),
            unflushed_bytes: 0,
        },
        progress: CliProgressReporter::new(verb, connection.quiet, connection.json),
        pace: MessageRateLimiter::new(arguments.rate),
    };
    let ended = receiving.run(source).await;
    let flushed = receiving.out.flush().await;
    receiving.progress.finish(receiving.interrupt.came());
    ended?;
    flushed
}

/// Prints messages to standard output, and acknowledges each only after its text has been flushed.
struct AckingMessagePrinter<'a> {
    writer: BufWriter<Stdout>,
    acknowledger: Option<&'a Consumer<Bytes>>,
    unflushed: Vec<Message<Bytes>>,
    unflushed_bytes: usize,
}

impl AckingMessagePrinter<'_> {
    /// Keeps a message whose text is buffered, so that it can be acknowledged after the next flush.
    async fn hold(&mut self, message: Message<Bytes>) -> Result<(), CliExitError> {
        self.unflushed_bytes += message.payload().len();
        self.unflushed.push(message);
        if self.unflushed.len() >= UNFLUSHED_MESSAGES || self.unflushed_bytes >= UNFLUSHED_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<(), CliExitError> {
        self.writer.flush()?;
        let written = std::mem::take(&mut self.unflushed);
        self.unflushed_bytes = 0;
        if let Some(consumer) = self.acknowledger.filter(|_| !written.is_empty()) {
            consumer.ack_all(&written).await?;
        }
        Ok(())
    }
}

struct CliReceiveLoop<'a> {
    client: &'a Client,
    printer: MessagePrinter,
    arguments: &'a Receive,
    interrupt: InterruptListener,
    out: AckingMessagePrinter<'a>,
    progress: CliProgressReporter,
    pace: MessageRateLimiter,
}

impl CliReceiveLoop<'_> {
    async fn run(&mut self, source: &mut impl CliMessageSource) -> Result<(), CliExitError> {
        while self.arguments.num == 0 || self.progress.messages < self.arguments.num {
            if let Some(at) = self.pace.next() {
                self.out.flush().await?;
                let sleep = tokio::time::sleep_until(at.into());
                if self.interrupt.unless(sleep).await.is_none() {
                    return Ok(());
                }
            }
            let Some(message) = self.next(source).await? else {
                return Ok(());
            };
            let bytes = message.payload().len();
            if !self.arguments.hide_content {
                self.printer.prepare(self.client, &message).await;
                self.printer.show(&mut self.out.writer, &message)?;
            }
            self.out.hold(message).await?;
            self.progress.done(bytes);
            self.progress.tick();
        }
        Ok(())
    }

    /// Waits for the next message, flushing the output and printing progress in the meantime.
    /// Returns `None` at the end of the source or on an interrupt.
    async fn next(
        &mut self,
        source: &mut impl CliMessageSource,
    ) -> Result<Option<Message<Bytes>>, CliExitError> {
        let Self {
            interrupt,
            out,
            progress,
            arguments,
            ..
        } = self;
        let coming = source.next();
        let mut coming = std::pin::pin!(coming);
        let waited = std::time::Instant::now();
        let mut patience = IDLE;
        loop {
            match interrupt
                .unless(tokio::time::timeout(patience, coming.as_mut()))
                .await
            {
                None => return Ok(None),
                Some(Ok(message)) => return Ok(message?),
                Some(Err(_)) => {
                    out.flush().await?;
                    progress.tick();
                    patience = Duration::from_millis(200);
                }
            }
            if let Some(limit) = arguments.timeout {
                let left = limit.saturating_sub(waited.elapsed());
                if left.is_zero() {
                    let limit = humantime::format_duration(limit);
                    return Err(CliExitError::new(format!("no message came within {limit}")));
                }
                patience = patience.min(left);
            }
        }
    }
}
