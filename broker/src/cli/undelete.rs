//! `vela undelete`: fetches deleted topics from a restore point, and runs `vela-client copy` to
//! append them to the running broker.

mod grants;
mod points;
mod search;

use std::error::Error;
use std::fs::{self, DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process;
use std::time::Duration;

use clap::{ArgMatches, Args, Command, FromArgMatches};
use vela_cluster_io::copy::RestoreTimeArg;
use vela_config::Settings;
use vela_engine::name::TopicName;

use self::points::RestorePointTopicReader;
use self::search::UndeleteRequest;
use super::backup::{self, time};
use super::manage::report;
use super::repair::{progress, say};
use super::web_client::BrokerHttpClient;
use crate::offline::excerpt::{PartialRestoreDirectory, UndeleteSourceBrokerHandle};

type UndeleteResult<T> = Result<T, Box<dyn Error>>;

/// The flags that are shown in this command's help.
pub(super) const SHOWN: &[&str] = &[
    "storage-url",
    "cluster-name",
    "at",
    "work-dir",
    "service-url",
    "backlog-only",
    "to-namespace",
    "republish",
    "with-permissions",
    "dry-run",
    "memory-limit",
    "admin-url",
    "token",
    "basic-auth",
    "tls-trust-cert-path",
    "tls-certificate-file",
    "tls-key-file",
];

/// File names within `--work-dir`: the topics fetched from the backup, the operator's request
/// (written once the fetch is complete), and the progress of copying them to the broker.
const DATA: &str = "undeleted-topics";
const REQUEST: &str = "request";
const COPIED: &str = "copied";

const INCOMPLETE: &str = "not everything was restored; the same command continues the restore";
/// The exit code of `vela-client copy` for [`UndeleteCopyOutcome::WithOmissions`].
const HAS_OMISSIONS: i32 = 3;

/// The outcome of copying topics to the running broker, ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum UndeleteCopyOutcome {
    Everything,
    /// The target broker's policies rejected or discarded some messages.
    WithOmissions,
    Unfinished,
}

#[derive(Args)]
struct UndeleteArgs {
    /// A topic, or TENANT/NAMESPACE to restore the namespace's deleted topics
    #[arg(value_parser = full_name)]
    name: String,
    /// A new directory with enough space for the topics. Use the same directory again to resume an
    /// interrupted run
    #[arg(long, value_name = "DIR")]
    work_dir: PathBuf,
    /// The running broker: pulsar://HOST:PORT or pulsar+ssl://HOST:PORT
    #[arg(long, value_name = "URL", env = "PULSAR_URL")]
    service_url: String,
    /// Omit the messages that all subscriptions had acknowledged
    #[arg(long)]
    backlog_only: bool,
    /// Restore the topics into this namespace instead of their original namespace
    #[arg(long, value_name = "TENANT/NAMESPACE")]
    to_namespace: Option<String>,
    /// Append the messages as of --at even if the topic still exists, for example to undo a cleared
    /// backlog
    #[arg(long, requires = "at")]
    republish: bool,
    /// Also restore the permissions that the backup shows, which may have been revoked since.
    /// Without this flag, they are only printed
    #[arg(long)]
    with_permissions: bool,
    /// Report what would be restored, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connection: BrokerHttpClient,
}

fn is_namespace(name: &str) -> bool {
    name.matches('/').count() == 1
}

fn full_name(text: &str) -> Result<String, &'static str> {
    match TopicName::parse_public(text) {
        _ if is_namespace(text) => Ok(text.into()),
        Ok(name)
            if name.as_str().starts_with("persistent://")
                && name.partition() < 0
                && !text.starts_with("topic://") =>
        {
            Ok(name.to_string())
        }
        _ => Err("name a namespace or a persistent topic, not a partition or a scalable topic"),
    }
}

pub(super) fn command() -> Command {
    let at = backup::at()
        .help("Restore the state of this time or age, such as 2026-03-01T14:30:00Z or 10m, instead of that before the last deletion");
    UndeleteArgs::augment_args(Command::new("undelete"))
        .arg(at)
        .about("Restore a deleted topic or namespace from the bucket at --storage-url")
        .after_help(
            "Connected consumers can get all its messages, also those that they had acknowledged.\nExit \
             code: 0 if everything is restored, 1 if policies keep some messages out, 2 if it has failed.",
        )
}

/// Runs `vela undelete`. Returns whether everything was restored.
pub(super) fn run(settings: &Settings, flags: &ArgMatches) -> UndeleteResult<bool> {
    let it = UndeleteArgs::from_arg_matches(flags)?;
    if it.republish && is_namespace(&it.name) {
        return Err("--republish takes a topic, not a namespace".into());
    }
    // Detect a missing `vela-client` and wrong credentials before the long download.
    it.copy_command()?;
    it.connection.json("GET", "/admin/v2/clusters", "")?;
    let _lock = lock(&it.work_dir)
        .map_err(|error| format!("--work-dir {}: {error}", it.work_dir.display()))?;
    it.fetch(settings, backup::given_at(flags).as_ref())?;
    let is_recorded = it.work_dir.join(REQUEST).try_exists()?;
    let mut worst = UndeleteCopyOutcome::Everything;
    for data in it.excerpts()? {
        let command = it.copy_command()?;
        let broker = PartialRestoreDirectory::new(settings, &data)?.serve()?;
        let copied = copy_from(&broker, command);
        broker.stop()?;
        let copied = copied?;
        if !is_recorded || (!it.dry_run && copied != UndeleteCopyOutcome::Unfinished) {
            fs::remove_dir_all(data)?;
        }
        worst = worst.max(copied);
    }
    match (worst, it.dry_run) {
        (UndeleteCopyOutcome::Unfinished, true) => {
            return Err("not everything would be restored".into());
        }
        (UndeleteCopyOutcome::Unfinished, false) => return Err(INCOMPLETE.into()),
        (_, true) => {}
        (UndeleteCopyOutcome::WithOmissions, false) => say(&format!(
            "Only a part of {} is restored, because of a quota, a TTL or its retention.",
            it.target_name()
        ))?,
        (UndeleteCopyOutcome::Everything, false) => say(&format!("{} is back.", it.target_name()))?,
    }
    Ok(worst == UndeleteCopyOutcome::Everything)
}

fn lock(dir: &Path) -> std::io::Result<File> {
    fs::create_dir_all(dir)?;
    let handle = File::open(dir)?;
    handle
        .try_lock()
        .map_err(|error| std::io::Error::other(format!("another run may be using it: {error}")))?;
    Ok(handle)
}

impl UndeleteArgs {
    /// Returns the name under which the topic or namespace is restored.
    fn target_name(&self) -> String {
        match (&self.to_namespace, self.name.splitn(5, '/').nth(4)) {
            (None, _) => self.name.clone(),
            (Some(namespace), None) => namespace.clone(),
            (Some(namespace), Some(topic)) => format!("persistent://{namespace}/{topic}"),
        }
    }

    /// Returns the data directories that were fetched from the backup and are still to be copied to
    /// the running broker, one per restore point.
    fn excerpts(&self) -> UndeleteResult<Vec<PathBuf>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.work_dir)? {
            let name = entry?.file_name();
            let suffix = name.to_str().and_then(|it| it.strip_prefix(DATA));
            if suffix.is_some_and(|it| {
                it.is_empty()
                    || it
                        .strip_prefix('@')
                        .is_some_and(|it| it.parse::<u64>().is_ok())
            }) {
                found.push(self.work_dir.join(name));
            }
        }
        found.sort();
        Ok(found)
    }

    /// Fetches the topics from the backup, unless an earlier run already did. Fetching again could
    /// give a different result, because `--at 10m` would now select another restore point.
    fn fetch(&self, settings: &Settings, at: Option<&RestoreTimeArg>) -> UndeleteResult<()> {
        let (name, file) = (&self.name, self.work_dir.join(REQUEST));
        let request = format!(
            "{name} at {}, backlog only: {}{}\n",
            at.map_or("its deletion", |it| &it.text),
            self.backlog_only,
            if self.with_permissions {
                ", with permissions"
            } else {
                ""
            }
        );
        if file.try_exists()? {
            return match (fs::read_to_string(&file)? == request, self.excerpts()?.is_empty()) {
                (true, false) => Ok(()),
                (true, true) => Err("this was done already. With another --work-dir, the messages are appended again".into()),
                (false, _) => Err("--work-dir belongs to another request: name a new directory".into()),
            };
        }
        self.excerpts()?.iter().try_for_each(fs::remove_dir_all)?;
        let search = UndeleteRequest {
            name,
            is_namespace: is_namespace(name),
            at_ms: at.map(|it| it.wall_ms),
            takes_live_topics: self.republish
                || (is_namespace(name)
                    && at.is_some()
                    && self.to_namespace.as_ref().is_some_and(|it| it != name)),
        };
        for mut selection in search.select(&mut RestorePointTopicReader::list(
            settings,
            &self.connection,
            name,
        )?)? {
            if !self.with_permissions {
                grants::withhold(&mut selection.metadata, |path| {
                    Ok(self.to_namespace.is_none() && self.connection.find(path)?.is_some())
                })?;
            }
            let (data, as_of) = (
                self.work_dir.join(format!("{DATA}@{}", selection.wall_ms)),
                time(selection.wall_ms),
            );
            DirBuilder::new().mode(0o700).create(&data)?;
            PartialRestoreDirectory::new(settings, &data)?.fetch(
                settings,
                selection,
                &progress(),
            )?;
            match self.dry_run {
                true => report(&format!("This would append {name} as of {as_of}.")),
                false => say(&format!("Appending {name} as of {as_of}."))?,
            }
        }
        if !self.dry_run {
            let mut file = File::create(file)?;
            file.write_all(request.as_bytes())?;
            file.sync_all()?;
        }
        Ok(())
    }

    /// Builds the `vela-client copy` command with all arguments except the source broker.
    fn copy_command(&self) -> UndeleteResult<process::Command> {
        let program = std::env::current_exe()?.with_file_name("vela-client");
        if !program.try_exists()? {
            return Err(format!("it needs the program {}", program.display()).into());
        }
        let mut command = process::Command::new(program);
        command.args([
            "copy",
            "--append",
            "--with-policies",
            "--to-url",
            &self.service_url,
        ]);
        command
            .args(is_namespace(&self.name).then_some("--namespace"))
            .arg(&self.name);
        command.args(self.dry_run.then_some("--dry-run"));
        command.args(self.backlog_only.then_some("--backlog-only"));
        command
            .arg("--state-dir")
            .arg(self.work_dir.join(COPIED))
            .env_remove("PULSAR_BASIC_AUTH");
        command.args(
            self.to_namespace
                .iter()
                .flat_map(|it| ["--to-namespace", it]),
        );
        self.connection.pass_as_target(&mut command)?;
        Ok(command)
    }
}

fn copy_from(
    broker: &UndeleteSourceBrokerHandle,
    mut command: process::Command,
) -> UndeleteResult<UndeleteCopyOutcome> {
    command.args(["--url", &broker.url, "--admin-url", &broker.admin_url]);
    let mut copy = command
        .env("PULSAR_TOKEN", fs::read_to_string(&broker.token)?)
        .spawn()?;
    loop {
        match copy.try_wait()? {
            Some(status) if status.success() => return Ok(UndeleteCopyOutcome::Everything),
            Some(status) if status.code() == Some(HAS_OMISSIONS) => {
                return Ok(UndeleteCopyOutcome::WithOmissions);
            }
            Some(_) if broker.has_stopped() => return Err(INCOMPLETE.into()),
            Some(_) => return Ok(UndeleteCopyOutcome::Unfinished),
            None if broker.has_stopped() => copy.kill()?,
            None => {}
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}
