//! What all changes share: the dry run, the question before messages are discarded, and the report.

use std::io::{self, IsTerminal, Write};

use clap::Args;

use super::{Admin, Outcome, Output};
use crate::cli::repair::ask;
use crate::cli::why::printable;

#[derive(Args)]
pub(super) struct Safeguards {
    /// Report what would change, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    /// On a terminal, do not ask before messages are discarded
    #[arg(long)]
    yes: bool,
    /// Fail instead of discarding messages
    #[arg(long)]
    pub(super) no_discard: bool,
}

/// A description for people; `None` if the subject does not exist.
pub(super) type State = Option<String>;

/// What the broker shows after a change.
pub(super) struct ReadBack {
    pub(super) state: State,
    /// Why the change did not achieve its purpose.
    pub(super) failure: Option<String>,
}

impl From<State> for ReadBack {
    fn from(state: State) -> Self {
        Self {
            state,
            failure: None,
        }
    }
}

/// A change that is about to be made.
pub(super) struct Change {
    subject: String,
    /// An error here does not prevent the change, which may be the remedy for a topic that cannot be read.
    before: Outcome<State>,
    planned: State,
    /// The messages that the change discards.
    loss: Option<String>,
    /// Why a dry run expects the broker to refuse. A real run leaves that decision to the broker.
    obstacle: Option<String>,
}

/// Prints a line to standard error, so that standard output stays as scripts expect it.
pub(in crate::cli) fn report(line: &str) {
    // A closed standard error must not stop a change, and leaves no place to report the failure.
    let _ = writeln!(io::stderr(), "{}", printable(line));
}

fn describe(state: &State) -> &str {
    state.as_deref().unwrap_or("absent")
}

impl Change {
    /// A change of something that may or may not exist.
    pub(super) fn new(subject: String, before: Outcome<State>, planned: State) -> Self {
        Self {
            subject,
            before,
            planned,
            loss: None,
            obstacle: None,
        }
    }

    /// A change of something that must not exist yet.
    pub(super) fn creation(subject: String, before: Outcome<State>, planned: String) -> Self {
        let exists = matches!(before, Ok(Some(_)));
        Self::new(subject, before, Some(planned)).refused_if(exists, "it already exists")
    }

    /// A change of something that must exist.
    pub(super) fn of_existing(subject: String, before: Outcome<State>, planned: State) -> Self {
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

    fn dry_run(&self) -> Outcome<()> {
        if let Some(error) = self.before.as_ref().err().or(self.obstacle.as_ref()) {
            return Err(error.clone());
        }
        self.report_plan();
        report("Dry run: nothing was changed.");
        Ok(())
    }

    fn confirm(&self) -> Outcome<()> {
        // A question on a redirected standard error would look like a command that hangs.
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

    /// Makes the change with `send`, unless a safeguard prevents it, and reports what `read_back` then finds.
    pub(super) fn make(
        &self,
        admin: &Admin,
        send: impl FnOnce() -> Outcome<()>,
        read_back: impl FnOnce() -> Outcome<ReadBack>,
    ) -> Outcome {
        let safeguards = &admin.safeguards;
        if let Some(loss) = self.loss.as_ref().filter(|_| safeguards.no_discard) {
            return Err(format!(
                "nothing was changed: this would discard {loss}, and --no-discard is set"
            ));
        }
        if safeguards.dry_run {
            return self.dry_run().map(|()| Output::NOTHING);
        }
        if self.loss.is_some() && !safeguards.yes {
            self.confirm()?;
        }
        send()?;
        // The broker has confirmed the change, so a script must not take a failed read for a failed change.
        let found = read_back().unwrap_or_else(|error| {
            Some(format!("changed, but could not be read back ({error})")).into()
        });
        report(&self.transition(describe(&found.state)));
        if let Some(loss) = &self.loss {
            report(&format!("This discards {loss}."));
        }
        found.failure.map_or(Ok(Output::NOTHING), Err)
    }

    /// The same for a change that has failed unless `read` finds the planned state.
    pub(super) fn make_exactly(
        &self,
        admin: &Admin,
        send: impl FnOnce() -> Outcome<()>,
        read: impl FnOnce() -> Outcome<State>,
    ) -> Outcome {
        self.make(admin, send, || {
            let state = read()?;
            let failure = (state != self.planned).then(|| {
                let (found, planned) = (describe(&state), describe(&self.planned));
                format!("the broker accepted the change, but shows `{found}` in place of `{planned}`; another client may have changed it too")
            });
            Ok(ReadBack { state, failure })
        })
    }
}
