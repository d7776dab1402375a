//! Logic shared by all modifying commands: the dry run, the confirmation before messages are
//! discarded, and the final report.

use std::io::{self, IsTerminal, Write};

use clap::Args;
use serde_json::{Value, json};

use super::count::{MessageCount, Precision};
use super::{AdminCommandResult, CliOutput};
use crate::cli::repair::ask;
use crate::cli::why::printable;

#[derive(Args, Default)]
pub(super) struct ChangeConfirmationArgs {
    /// Report what would change, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Do not ask for confirmation before discarding messages (only asked on a terminal)
    #[arg(long)]
    pub(super) yes: bool,
    /// Fail instead of discarding messages
    #[arg(long)]
    pub(super) no_discard: bool,
    /// Whether `--if-not-exists` or `--if-exists` is set, which only some actions have.
    #[arg(skip)]
    pub(super) is_repeatable: bool,
}

impl AsRef<Self> for ChangeConfirmationArgs {
    fn as_ref(&self) -> &Self {
        self
    }
}

/// The messages that a change discards.
pub(super) struct MessageLoss {
    pub(super) text: String,
    pub(super) count: Option<MessageCount>,
}

impl MessageLoss {
    /// The loss of unacknowledged messages, or `None` if there are certainly none.
    pub(super) fn unacknowledged(count: MessageCount) -> Option<Self> {
        match (count.messages, count.precision) {
            (0, Precision::Exact) => None,
            (0, _) => Some(Self::unknown()),
            _ => Some(Self {
                text: count.of("unacknowledged"),
                count: Some(count),
            }),
        }
    }

    /// The loss of a backlog whose size could not be read.
    pub(super) fn unknown() -> Self {
        Self::uncounted("unacknowledged messages")
    }

    /// The loss of `things` that cannot be counted in advance.
    pub(super) fn uncounted(things: &str) -> Self {
        Self {
            text: format!("an unknown number of {things}"),
            count: None,
        }
    }
}

/// A human-readable description of a resource's state, or `None` if the resource does not exist.
pub(super) type AdminResourceStateText = Option<String>;

/// The state that is read back from the broker after a change.
pub(super) struct ResourceStateAfterChange {
    pub(super) state: AdminResourceStateText,
    /// The reason why the change did not achieve its purpose, if it failed.
    pub(super) failure: Option<String>,
}

impl From<AdminResourceStateText> for ResourceStateAfterChange {
    fn from(state: AdminResourceStateText) -> Self {
        Self {
            state,
            failure: None,
        }
    }
}

/// A planned change to one resource, with its current and intended state.
pub(super) struct PlannedAdminChange {
    subject: String,
    /// The resource's current state. A read error does not prevent the change, which may be the fix
    /// for an unreadable topic.
    before: AdminCommandResult<AdminResourceStateText>,
    planned: AdminResourceStateText,
    loss: Option<MessageLoss>,
    /// The acknowledged messages that the change delivers again.
    replayed: Option<MessageCount>,
    /// Whether the resource already exists for a creation, or is already absent for a deletion.
    is_moot: bool,
    /// The reason why a dry run expects the broker to reject the change. A real run leaves that
    /// decision to the broker.
    obstacle: Option<String>,
}

/// Prints a line to standard error, so that standard output stays machine-readable.
pub(in crate::cli) fn report(line: &str) {
    // Ignore write errors: a closed standard error must not stop a change, and there is nowhere to
    // report the failure.
    let _ = writeln!(io::stderr(), "{}", printable(line));
}

fn describe(state: &AdminResourceStateText) -> &str {
    state.as_deref().unwrap_or("absent")
}

impl PlannedAdminChange {
    /// Plans a change to a resource that may or may not exist.
    pub(super) fn new(
        subject: String,
        before: AdminCommandResult<AdminResourceStateText>,
        planned: AdminResourceStateText,
    ) -> Self {
        Self {
            is_moot: before
                .as_ref()
                .is_ok_and(|it| it.is_some() == planned.is_some()),
            subject,
            before,
            planned,
            loss: None,
            replayed: None,
            obstacle: None,
        }
    }

    /// Plans the creation of a resource that must not exist yet.
    pub(super) fn creation(
        subject: String,
        before: AdminCommandResult<AdminResourceStateText>,
        planned: String,
    ) -> Self {
        let exists = matches!(before, Ok(Some(_)));
        Self::new(subject, before, Some(planned)).refused_if(exists, "it already exists")
    }

    /// Plans a change to a resource that must exist.
    pub(super) fn of_existing(
        subject: String,
        before: AdminCommandResult<AdminResourceStateText>,
        planned: AdminResourceStateText,
    ) -> Self {
        let is_absent = matches!(before, Ok(None));
        Self::new(subject, before, planned).refused_if(is_absent, "it does not exist")
    }

    pub(super) fn refused_if(mut self, condition: bool, reason: &str) -> Self {
        if condition {
            self.obstacle = Some(format!("{}: {reason}", self.subject));
        }
        self
    }

    pub(super) fn discarding(mut self, loss: Option<MessageLoss>) -> Self {
        self.loss = loss;
        self
    }

    pub(super) fn replaying(mut self, count: Option<MessageCount>) -> Self {
        self.replayed = count.filter(|it| it.messages > 0);
        self
    }

    /// Says whether `--if-not-exists` or `--if-exists` skips the change, for a resource whose states
    /// do not show whether it exists.
    pub(super) fn moot_if(mut self, condition: bool) -> Self {
        self.is_moot = condition;
        self
    }

    fn describe_before(&self) -> String {
        match &self.before {
            Ok(state) => describe(state).to_owned(),
            Err(error) => format!("unknown ({error})"),
        }
    }

    /// Reports the transition to `after`, and its effect on messages with the two given verbs.
    fn report(&self, after: &AdminResourceStateText, [discards, delivers]: [&str; 2]) {
        let (subject, before) = (&self.subject, self.describe_before());
        report(&format!("{subject}: {before} -> {}", describe(after)));
        if let Some(loss) = &self.loss {
            report(&format!("This {discards} {}.", loss.text));
        }
        if let Some(count) = self.replayed {
            report(&format!(
                "This {delivers} {} again.",
                count.of("acknowledged")
            ));
        }
    }

    fn report_plan(&self) {
        self.report(&self.planned, ["would discard", "would deliver"]);
    }

    /// Returns the result for `--json`. For people, the report is all the output.
    fn output(&self, after: &AdminResourceStateText, is_changed: bool) -> CliOutput {
        let discarded = match &self.loss {
            None => MessageCount::default().json(),
            Some(MessageLoss {
                count: Some(count), ..
            }) => count.json(),
            Some(_) => json!({ "messages": Value::Null, "precision": "unknown" }),
        };
        let json = json!({
            "subject": self.subject, "before": self.describe_before(), "after": describe(after),
            "changed": is_changed, "discarded": discarded,
        });
        CliOutput::Table(json, Vec::new())
    }

    /// Ends a command that `--if-not-exists` or `--if-exists` skips.
    pub(super) fn skipped(subject: String, state: AdminResourceStateText) -> CliOutput {
        report(&match &state {
            Some(state) => format!("{subject}: it already exists ({state}); nothing was changed."),
            None => format!("{subject}: it does not exist; nothing was changed."),
        });
        Self::new(subject, Ok(state.clone()), None).output(&state, false)
    }

    fn dry_run(&self) -> AdminCommandResult<()> {
        if let Some(error) = self.before.as_ref().err().or(self.obstacle.as_ref()) {
            return Err(error.clone());
        }
        self.report_plan();
        report("Dry run: nothing was changed.");
        Ok(())
    }

    fn confirm(&self) -> AdminCommandResult<()> {
        // Ask only on a terminal. A prompt on a redirected standard error would look like a hung
        // command.
        if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
            return Ok(());
        }
        self.report_plan();
        match ask("Continue?") {
            Ok(true) => Ok(()),
            Ok(false) => Err("nothing was changed".into()),
            Err(error) => Err(format!("cannot read the answer: {error}")),
        }
    }

    /// Applies the change with `send`, unless `--dry-run`, `--no-discard` or a declined
    /// confirmation prevents it, and then reports the state that `read_back` returns.
    pub(super) fn make(
        &self,
        safeguards: &impl AsRef<ChangeConfirmationArgs>,
        send: impl FnOnce() -> AdminCommandResult<()>,
        read_back: impl FnOnce() -> AdminCommandResult<ResourceStateAfterChange>,
    ) -> AdminCommandResult {
        let safeguards = safeguards.as_ref();
        let skipped = |state: AdminResourceStateText| Self::skipped(self.subject.clone(), state);
        if safeguards.is_repeatable && self.is_moot {
            return self.before.clone().map(skipped);
        }
        if let Some(loss) = self.loss.as_ref().filter(|_| safeguards.no_discard) {
            return Err(format!(
                "nothing was changed: this would discard {}, and --no-discard is set",
                loss.text
            ));
        }
        if safeguards.dry_run {
            return self.dry_run().map(|()| self.output(&self.planned, false));
        }
        if self.loss.is_some() && !safeguards.yes {
            self.confirm()?;
        }
        if let Err(error) = send() {
            // Another script may have made the same change since the state was read.
            let found = safeguards
                .is_repeatable
                .then(read_back)
                .and_then(Result::ok);
            let found = found.filter(|it| it.failure.is_none());
            let found = found.filter(|it| it.state.is_some() == self.planned.is_some());
            return found.map(|it| skipped(it.state)).ok_or(error);
        }
        // The broker has confirmed the change, so a failed read-back must not look like a failed
        // change to a script.
        let found = read_back().unwrap_or_else(|error| {
            Some(format!("changed, but could not be read back ({error})")).into()
        });
        self.report(&found.state, ["discards", "delivers"]);
        found
            .failure
            .map_or(Ok(self.output(&found.state, true)), Err)
    }

    /// Like [`Self::make`], but treats the change as failed unless `read` returns the planned
    /// state.
    pub(super) fn make_exactly(
        &self,
        safeguards: &impl AsRef<ChangeConfirmationArgs>,
        send: impl FnOnce() -> AdminCommandResult<()>,
        read: impl FnOnce() -> AdminCommandResult<AdminResourceStateText>,
    ) -> AdminCommandResult {
        self.make(safeguards, send, || {
            let state = read()?;
            let failure = (state != self.planned).then(|| {
                let (found, planned) = (describe(&state), describe(&self.planned));
                format!("the broker accepted the change, but shows `{found}` in place of `{planned}`; another client may have changed it too")
            });
            Ok(ResourceStateAfterChange { state, failure })
        })
    }
}
