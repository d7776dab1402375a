//! Deliberate bugs that the simulator injects to check that the tests detect them.

use vela_engine::{EngineMessage, SessionMessage, TopicCommand};

use super::World;

/// A fault injected between the engine and its environment. The production code is unaware of it.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default)]
pub enum InjectedEngineFault {
    #[default]
    None,
    /// Log blocks are reported as committed when they are submitted, not when they are written.
    ReceiptBeforeSync,
    /// Every second `Release` message between cores, which ends a pause of a connection's frames,
    /// is lost.
    DropRelease,
    /// Every `Written` message between cores is lost.
    DropWritten,
    /// Every third `Flow` message between cores grants its permits twice.
    DoubleFlow,
    /// Every third `Flow` message between cores is lost.
    DropFlow,
    /// A `Flow` message between cores may be credited to the next consumer that its session opened.
    StaleFlow,
    /// Every third batch of receipts between cores is delivered twice.
    DoubleReceipt,
    /// Every third `Written` message between cores is delivered twice.
    DoubleWritten,
    /// Every third `Release` message between cores, which ends a pause of a connection's frames, is
    /// delivered twice.
    DoubleRelease,
    /// One received frame in sixty-four is never freed.
    LeakRoot,
    /// Occasionally two adjacent messages from one core to another are swapped.
    ReorderMail,
    /// The wall clock of dispatch is two seconds ahead, so delayed messages are delivered early.
    EarlyDelayed,
}

impl World {
    pub(super) fn spoil_mail(&mut self, batch: &mut Vec<EngineMessage>) {
        match self.config.fault {
            InjectedEngineFault::DropRelease | InjectedEngineFault::DropWritten => {
                let releases = self.config.fault == InjectedEngineFault::DropRelease;
                batch.retain(|message| {
                    let hit = match message {
                        EngineMessage::Session(SessionMessage::Release { .. }) => releases,
                        EngineMessage::Topic(_, TopicCommand::Written { .. }) => !releases,
                        _ => false,
                    };
                    self.chances += u64::from(hit);
                    let drop = hit && (!releases || self.chances.is_multiple_of(2));
                    self.struck += u64::from(drop);
                    !drop
                });
            }
            InjectedEngineFault::DoubleReceipt
            | InjectedEngineFault::DoubleWritten
            | InjectedEngineFault::DoubleRelease => {
                let fault = self.config.fault;
                for at in (0..batch.len()).rev() {
                    let Some(again) = again(&batch[at], fault) else {
                        continue;
                    };
                    self.chances += 1;
                    if self.chances.is_multiple_of(3) {
                        batch.insert(at, again);
                        self.struck += 1;
                    }
                }
            }
            InjectedEngineFault::DoubleFlow
            | InjectedEngineFault::DropFlow
            | InjectedEngineFault::StaleFlow => {
                self.spoil_flows(batch);
            }
            InjectedEngineFault::ReorderMail if batch.len() > 1 => {
                self.chances += 1;
                if self.chances.is_multiple_of(3) {
                    let at = (self.chances as usize / 3) % (batch.len() - 1);
                    batch.swap(at, at + 1);
                    self.struck += 1;
                }
            }
            _ => {}
        }
    }

    /// Duplicates, drops or misdirects every third `Flow` message, depending on the planted fault.
    fn spoil_flows(&mut self, batch: &mut Vec<EngineMessage>) {
        let mail = std::mem::take(batch);
        for message in mail {
            let EngineMessage::Topic(
                shard,
                TopicCommand::Flow {
                    mut client,
                    permits,
                },
            ) = message
            else {
                batch.push(message);
                continue;
            };
            self.chances += 1;
            let hit = self.chances.is_multiple_of(3);
            self.struck += u64::from(hit);
            let copies = match self.config.fault {
                InjectedEngineFault::DoubleFlow if hit => 2,
                InjectedEngineFault::DropFlow if hit => 0,
                _ => 1,
            };
            if self.config.fault == InjectedEngineFault::StaleFlow && hit {
                client.incarnation += 1;
            }
            let flows = (0..copies)
                .map(|_| EngineMessage::Topic(shard, TopicCommand::Flow { client, permits }));
            batch.extend(flows);
        }
    }
}

/// Returns a copy of the message if it is of the kind that `fault` duplicates.
fn again(message: &EngineMessage, fault: InjectedEngineFault) -> Option<EngineMessage> {
    match message {
        EngineMessage::Session(SessionMessage::Receipts { client, run })
            if fault == InjectedEngineFault::DoubleReceipt =>
        {
            let (client, run) = (*client, run.clone());
            Some(SessionMessage::Receipts { client, run }.into())
        }
        EngineMessage::Session(SessionMessage::Release { session, reason })
            if fault == InjectedEngineFault::DoubleRelease =>
        {
            let (session, reason) = (*session, *reason);
            Some(SessionMessage::Release { session, reason }.into())
        }
        EngineMessage::Topic(shard, TopicCommand::Written { client, bytes })
            if fault == InjectedEngineFault::DoubleWritten =>
        {
            let (client, bytes) = (*client, *bytes);
            Some(EngineMessage::Topic(
                *shard,
                TopicCommand::Written { client, bytes },
            ))
        }
        _ => None,
    }
}
