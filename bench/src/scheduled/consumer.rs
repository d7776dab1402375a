//! The single Shared consumer of the `scheduled` (delayed delivery) benchmark, which acknowledges
//! every message.

use std::sync::atomic::Ordering;
use std::time::Duration;

use vela_codec::entry::Entry;
use vela_proto::base_command::Type;
use vela_proto::command_subscribe::{InitialPosition, SubType};
use vela_proto::{
    BaseCommand, CommandAck, CommandCloseConsumer, CommandFlow, CommandUnsubscribe, MessageIdData,
};
use vela_system::wall_ms;

use super::tally::DelayedDeliveryVerifier;
use super::timetable::DeliveryTimeSchedule;
use super::{DelayedBenchProgress, DelayedDeliveryArgs, millis};
use crate::connection::{BlockingConnection, REQUEST_TIMEOUT, ResolvedBrokerAddress, describe};
use crate::error::{Result, fail};
use crate::measure::cpu_seconds;
use crate::wire::{BUSY_MAX, ParsedMessageCommand};

const PERMITS: u32 = 10_000;
/// Acknowledgments are grouped as Pulsar clients do: up to this many messages, or for `ACK_MS`
/// milliseconds.
const ACK_GROUP: usize = 1000;
const ACK_MS: u64 = 100;

pub(super) struct DelayedBenchConsumer {
    connection: BlockingConnection,
    unacknowledged: Vec<MessageIdData>,
}

impl DelayedBenchConsumer {
    pub(super) fn open(address: &ResolvedBrokerAddress, topic: &str) -> Result<Self> {
        let mut connection = BlockingConnection::open(address, BUSY_MAX)?;
        connection.subscribe(
            topic,
            "vela-bench",
            SubType::Shared,
            InitialPosition::Latest,
            0,
        )?;
        connection.send(&flow(PERMITS))?;
        connection.wait_at_most(Duration::from_millis(20))?;
        Ok(Self {
            connection,
            unacknowledged: Vec::new(),
        })
    }

    /// Consumes until all expected messages have arrived or progress stops. Returns the broker's
    /// CPU seconds, if measured, counted from `delayedDeliveryTickTimeMillis` before the first
    /// delayed message fell due.
    pub(super) fn run(
        &mut self,
        args: &DelayedDeliveryArgs,
        timetable: DeliveryTimeSchedule,
        tally: &mut DelayedDeliveryVerifier,
        shared: &DelayedBenchProgress,
    ) -> Result<Option<f64>> {
        let broker_cpu = || args.target.broker_pid.map(cpu_seconds).transpose();
        let (mut cpu_before, mut acknowledged_ms, mut progress_ms) = (None, 0, wall_ms());
        while !tally.is_complete() && !shared.has_ended.load(Ordering::Relaxed) {
            if cpu_before.is_none() && wall_ms() + millis(args.tick) >= timetable.first_ms {
                cpu_before = broker_cpu()?;
            }
            let missing = tally.missing();
            self.receive(tally)?;
            shared.plain.store(tally.plain(), Ordering::Relaxed);
            let now_ms = wall_ms();
            if self.unacknowledged.len() >= ACK_GROUP || now_ms >= acknowledged_ms + ACK_MS {
                self.acknowledge()?;
                acknowledged_ms = now_ms;
            }
            let may_rest = tally.plain() == timetable.scheduled() && now_ms < timetable.last_ms();
            if tally.missing() < missing || may_rest {
                progress_ms = now_ms;
            } else if now_ms > progress_ms + millis(args.patience) {
                break;
            }
        }
        self.acknowledge()?;
        Ok(cpu_before
            .zip(broker_cpu()?)
            .map(|(before, after)| after.0 - before.0))
    }

    fn receive(&mut self, tally: &mut DelayedDeliveryVerifier) -> Result<()> {
        let mut read_ms = None;
        self.connection.poll(|frame| {
            let Some(delivery) = ParsedMessageCommand::parse(frame.command) else {
                return false;
            };
            let entry = Entry::parse(frame.rest).ok();
            let sound = entry.filter(|entry| entry.verify_checksum().is_ok());
            // A corrupt entry yields an empty payload, which the verification counts as corrupt.
            let payload = sound.map(|entry| entry.payload).unwrap_or_default();
            tally.record(payload, *read_ms.get_or_insert_with(wall_ms));
            self.unacknowledged.push(MessageIdData {
                ledger_id: delivery.ledger,
                entry_id: delivery.entry,
                ..MessageIdData::default()
            });
            true
        })
    }

    fn acknowledge(&mut self) -> Result<()> {
        for ids in self.unacknowledged.chunks(ACK_GROUP) {
            self.connection.send(&BaseCommand {
                r#type: Type::Ack as i32,
                ack: Some(CommandAck {
                    message_id: ids.to_vec(),
                    ..CommandAck::default()
                }),
                ..BaseCommand::default()
            })?;
            self.connection.send(&flow(ids.len() as u32))?;
        }
        self.unacknowledged.clear();
        Ok(())
    }

    pub(super) fn close(mut self, unsubscribes: bool) -> Result<()> {
        let (request_id, mut command) = (self.connection.request_id(), BaseCommand::default());
        if unsubscribes {
            command.set_type(Type::Unsubscribe);
            command.unsubscribe = Some(CommandUnsubscribe {
                request_id,
                ..Default::default()
            });
        } else {
            command.set_type(Type::CloseConsumer);
            command.close_consumer = Some(CommandCloseConsumer {
                request_id,
                ..Default::default()
            });
        }
        self.connection.wait_at_most(REQUEST_TIMEOUT)?;
        self.connection.send(&command)?;
        let request = command.r#type().as_str_name();
        loop {
            let answer = self.connection.receive(request)?;
            match answer.r#type() {
                Type::Success => return Ok(()),
                Type::Message => {}
                _ => return fail(format!("{request} was answered with {}", describe(&answer))),
            }
        }
    }
}

fn flow(message_permits: u32) -> BaseCommand {
    BaseCommand {
        r#type: Type::Flow as i32,
        flow: Some(CommandFlow {
            consumer_id: 0,
            message_permits,
        }),
        ..BaseCommand::default()
    }
}
