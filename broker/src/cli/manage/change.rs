//! Logic shared by all modifying commands: the dry run, the confirmation before messages are
//! discarded, and the final report.

use std::io::{self, IsTerminal, Write};

use clap::Args;

use super::{AdminCommandResult, CliAdminClient, CliOutput};
use crate::cli::repair::ask;
use crate::cli::why::printable;

#[derive(Args)]
pub(super) struct ChangeConfirmationArgs {
    /// Report what would change, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Do not ask for confirmation before discarding messages (only asked on a terminal)
    #[arg(long)]
    yes: bool,
    /// Fail instead of discarding messages
    #[arg(long)]
    pub(super) no_discard: bool,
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
    /// A description of the messages that the change would discard, if any.
    loss: Option<String>,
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
            subject,
            before,
            planned,
            loss: None,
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

    pub(super) fn discarding(mut self, loss: Option<String>) -> Self {
        self.loss = loss;
        self
    }

    fn transition(&self, after: &str) -> String {
        let before = match &self.before {
            Ok(state) => describe(state).to_owned(),
            Err(error) => format!("unknown ({error})"),
        };
        format!("{}: {before} -> {after}", self.subject)
    }

    fn report_plan(&self) {
        report(&self.transition(describe(&self.planned)));
        if let Some(loss) = &self.loss {
            report(&format!("This would discard {loss}."));
        }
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
        admin: &CliAdminClient,
        send: impl FnOnce() -> AdminCommandResult<()>,
        read_back: impl FnOnce() -> AdminCommandResult<ResourceStateAfterChange>,
    ) -> AdminCommandResult {
        let safeguards = &admin.safeguards;
        if let Some(loss) = self.loss.as_ref().filter(|_| safeguards.no_discard) {
            return Err(format!(
                "nothing was changed: this would discard {loss}, and --no-discard is set"
            ));
        }
        if safeguards.dry_run {
            return self.dry_run().map(|()| CliOutput::NOTHING);
        }
        if self.loss.is_some() && !safeguards.yes {
            self.confirm()?;
        }
        send()?;
        // The broker has confirmed the change, so a failed read-back must not look like a failed
        // change to a script.
        let found = read_back().unwrap_or_else(|error| {
            Some(format!("changed, but could not be read back ({error})")).into()
        });
        report(&self.transition(describe(&found.state)));
        if let Some(loss) = &self.loss {
            report(&format!("This discards {loss}."));
        }
        found.failure.map_or(Ok(CliOutput::NOTHING), Err)
    }

    /// Like [`Self::make`], but treats the change as failed unless `read` returns the planned
    /// state.
    pub(super) fn make_exactly(
        &self,
        admin: &CliAdminClient,
        send: impl FnOnce() -> AdminCommandResult<()>,
        read: impl FnOnce() -> AdminCommandResult<AdminResourceStateText>,
    ) -> AdminCommandResult {
        self.make(admin, send, || {
            let state = read()?;
            let failure = (state != self.planned).then(|| {
                let (found, planned) = (describe(&state), describe(&self.planned));
                format!("the broker accepted the change, but shows `{found}` in place of `{planned}`; another client may have changed it too")
            });
            Ok(ResourceStateAfterChange { state, failure })
        })
    }
}
