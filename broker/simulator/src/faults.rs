//! Faults that are planted to check that the tests find them.

use vela_engine::{Message, ToSession, ToTopic};

use super::World;

/// A fault injected between the engine and its environment. The production code is unaware of it.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default)]
pub enum Fault {
    #[default]
    None,
    /// Blocks are reported as committed when they are submitted, not when they are written.
    ReceiptBeforeSync,
    /// Every second `Release` message between cores is lost.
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
    /// Every third `Release` message between cores is delivered twice.
    DoubleRelease,
    /// One frame in sixty-four is never freed.
    LeakRoot,
    /// Occasionally two adjacent messages from one core to another are swapped.
    ReorderMail,
    /// The wall clock of dispatch is two seconds ahead, so delayed messages are delivered early.
    EarlyDelayed,
}

impl World {
    pub(super) fn spoil_mail(&mut self, batch: &mut Vec<Message>) {
        match self.config.fault {
            Fault::DropRelease | Fault::DropWritten => {
                let releases = self.config.fault == Fault::DropRelease;
                batch.retain(|message| {
                    let hit = match message {
                        Message::Session(ToSession::Release { .. }) => releases,
                        Message::Topic(_, ToTopic::Written { .. }) => !releases,
                        _ => false,
                    };
                    self.chances += u64::from(hit);
                    let drop = hit && (!releases || self.chances.is_multiple_of(2));
                    self.struck += u64::from(drop);
                    !drop
                });
            }
            Fault::DoubleReceipt | Fault::DoubleWritten | Fault::DoubleRelease => {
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
            Fault::DoubleFlow | Fault::DropFlow | Fault::StaleFlow => {
                let mail = std::mem::take(batch);
                for message in mail {
                    let Message::Topic(
                        shard,
                        ToTopic::Flow {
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
                        Fault::DoubleFlow if hit => 2,
                        Fault::DropFlow if hit => 0,
                        _ => 1,
                    };
                    if self.config.fault == Fault::StaleFlow && hit {
                        client.incarnation += 1;
                    }
                    let flows = (0..copies)
                        .map(|_| Message::Topic(shard, ToTopic::Flow { client, permits }));
                    batch.extend(flows);
                }
            }
            Fault::ReorderMail if batch.len() > 1 => {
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
}

/// Returns a copy of the message if it is of the kind that `fault` duplicates.
fn again(message: &Message, fault: Fault) -> Option<Message> {
    match message {
        Message::Session(ToSession::Receipts { client, run }) if fault == Fault::DoubleReceipt => {
            let (client, run) = (*client, run.clone());
            Some(ToSession::Receipts { client, run }.into())
        }
        Message::Session(ToSession::Release { session, reason })
            if fault == Fault::DoubleRelease =>
        {
            let (session, reason) = (*session, *reason);
            Some(ToSession::Release { session, reason }.into())
        }
        Message::Topic(shard, ToTopic::Written { client, bytes })
            if fault == Fault::DoubleWritten =>
        {
            let (client, bytes) = (*client, *bytes);
            Some(Message::Topic(*shard, ToTopic::Written { client, bytes }))
        }
        _ => None,
    }
}
