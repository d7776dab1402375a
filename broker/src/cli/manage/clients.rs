//! `vela consumers` and `vela producers`: tables of the connected clients.

mod rows;
mod survey;

use std::io::{IsTerminal, stdout};
use std::time::Duration;

use clap::Args;
use serde_json::json;

pub(super) use self::rows::ClientKind;
use self::survey::{ClientScope, ClientSurvey};
use super::change::report;
use super::{AdminCommandResult, CliAdminClient, CliOutput, print};

const REFRESH: Duration = Duration::from_secs(2);
/// Number of rows that `--watch` shows on a terminal, where more would push the first off the screen.
const WATCHED_ROWS: usize = 20;
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[2J";

#[derive(Args)]
pub(super) struct ClientsArgs {
    /// A topic, or TENANT/NAMESPACE. By default, all topics
    #[arg(value_name = "TARGET")]
    scope: Option<ClientScope>,
    /// Refresh the table every 2 seconds, until Ctrl-C. With --json, print one line each time
    #[arg(long)]
    watch: bool,
}

/// Returns the first `most` clients as a table, and sentences about what it lacks.
fn table(kind: ClientKind, survey: ClientSurvey, most: usize) -> (CliOutput, Vec<String>) {
    let (rows, mut notes) = (kind.rows(&survey), survey.missing);
    let shown = Vec::from_iter(rows.iter().take(most).map(rows::for_people));
    let json = json!({ kind.name(): rows, "missing": notes });
    if rows.len() > most {
        let more = rows.len() - most;
        notes.push(format!(
            "{more} more are not shown: name a namespace or a topic."
        ));
    }
    if shown.iter().any(rows::lacks_rate) {
        notes
            .push("A rate of ? is not measured yet: rates are averages over a full minute.".into());
    }
    let lines = CliOutput::rows(&shown, kind.fields());
    (CliOutput::Table(json, lines), notes)
}

impl ClientsArgs {
    pub(super) fn run(&self, admin: &CliAdminClient, kind: ClientKind) -> AdminCommandResult {
        let is_screen = self.watch && !admin.json && stdout().is_terminal();
        let most = if is_screen { WATCHED_ROWS } else { usize::MAX };
        let read = || ClientSurvey::take(admin, kind, self.scope.as_ref());
        let mut survey = Ok(read()?);
        loop {
            let (output, notes) = match survey {
                Ok(survey) => table(kind, survey, most),
                // Keep watching while a broker restarts.
                Err(error) => (CliOutput::NOTHING, vec![error]),
            };
            let text = match output {
                CliOutput::Table(json, _) if self.watch && admin.json => format!("{json}\n").into(),
                output if is_screen => [CLEAR_SCREEN, &output.render(false)].concat(),
                output => output.render(admin.json),
            };
            let is_read = print(&text)?;
            notes.iter().for_each(|note| report(note));
            if !self.watch || !is_read {
                return Ok(CliOutput::NOTHING);
            }
            std::thread::sleep(REFRESH);
            survey = read();
        }
    }
}
