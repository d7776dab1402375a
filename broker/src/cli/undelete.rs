//! `vela undelete`: fetches topics from a restore point, and has `vela-client copy` append them to the running broker.

use std::error::Error;
use std::fs::{self, DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process;
use std::time::Duration;

use clap::{ArgMatches, Args, Command, FromArgMatches};
use vela_config::Settings;
use vela_engine::name::TopicName;
use vela_node::copy::At;

use super::backup::{self, time};
use super::repair::{progress, say};
use super::web_client::WebClient;
use crate::offline::excerpt::{Excerpt, PrivateBroker};

type Outcome<T> = Result<T, Box<dyn Error>>;

/// The flags that the help shows.
pub(super) const SHOWN: &[&str] = &[
    "storage-url",
    "cluster-name",
    "at",
    "work-dir",
    "service-url",
    "backlog-only",
    "to-namespace",
    "admin-url",
    "token",
    "basic-auth",
    "tls-trust-cert-path",
    "tls-certificate-file",
    "tls-key-file",
];

/// In `--work-dir`: the topics, the request once they are fetched, and the progress of the copy.
const DATA: &str = "undeleted-topics";
const REQUEST: &str = "request";
const COPIED: &str = "copied";

#[derive(Args)]
struct Undelete {
    /// A topic, or TENANT/NAMESPACE for all its deleted topics
    #[arg(value_parser = full_name)]
    name: String,
    /// A new directory with room for these topics. With the same one, an interrupted run continues
    #[arg(long, value_name = "DIR")]
    work_dir: PathBuf,
    /// The running broker: pulsar://HOST:PORT or pulsar+ssl://HOST:PORT
    #[arg(long, value_name = "URL", env = "PULSAR_URL")]
    service_url: String,
    /// Leave out the messages that all subscriptions had acknowledged
    #[arg(long)]
    backlog_only: bool,
    /// Bring them back into this namespace instead
    #[arg(long, value_name = "TENANT/NAMESPACE")]
    to_namespace: Option<String>,
    #[command(flatten)]
    connection: WebClient,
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
        .required(true)
        .help("The time or age of the deletion, such as 2026-03-01T14:30:00Z or 10m");
    Undelete::augment_args(Command::new("undelete"))
        .arg(at)
        .about("Bring a deleted topic or namespace back from the bucket at --storage-url")
        .after_help(
            "Connected consumers can get all its messages, also those that they had acknowledged.",
        )
}

pub(super) fn run(settings: &Settings, flags: &ArgMatches) -> Outcome<bool> {
    let it = Undelete::from_arg_matches(flags)?;
    let at = backup::given_at(flags).ok_or("--at is missing")?;
    let copy = it.copy_command()?;
    // Wrong credentials are found before a long download.
    it.connection.json("GET", "/admin/v2/clusters", "")?;
    let _lock = lock(&it.work_dir)
        .map_err(|error| format!("--work-dir {}: {error}", it.work_dir.display()))?;
    let data = it.work_dir.join(DATA);
    let excerpt = Excerpt::new(settings, &data)?;
    it.fetch(&excerpt, settings, &at)?;
    let broker = excerpt.serve()?;
    let copied = copy_from(&broker, copy);
    broker.stop()?;
    copied?;
    fs::remove_dir_all(data)?;
    say(&format!("{} is back.", it.name))?;
    Ok(true)
}

fn lock(dir: &Path) -> std::io::Result<File> {
    fs::create_dir_all(dir)?;
    let handle = File::open(dir)?;
    handle
        .try_lock()
        .map_err(|error| std::io::Error::other(format!("another run may be using it: {error}")))?;
    Ok(handle)
}

impl Undelete {
    /// Fetches the topics, unless an earlier run has: `--at 10m` would mean another point by now.
    fn fetch(&self, excerpt: &Excerpt, settings: &Settings, at: &At) -> Outcome<()> {
        let [data, file] = [DATA, REQUEST].map(|it| self.work_dir.join(it));
        let request = format!(
            "{} at {}, backlog only: {}\n",
            self.name, at.text, self.backlog_only
        );
        if file.try_exists()? {
            return match (fs::read_to_string(&file)? == request, data.try_exists()?) {
                (true, true) => Ok(()),
                (true, false) => Err("this was done already. With another --work-dir, the messages are appended again".into()),
                (false, _) => Err("--work-dir belongs to another request: name a new directory".into()),
            };
        }
        if data.try_exists()? {
            fs::remove_dir_all(&data)?;
        }
        DirBuilder::new().mode(0o700).create(&data)?;
        let is_wanted = |it: &TopicName| [it.base(), it.namespace()].contains(&self.name.as_str());
        let (wall_ms, is_found) = excerpt.fetch(settings, at, &is_wanted, &progress())?;
        if !is_found {
            return Err(format!("the restore point of {} has nothing of {}: try another --at, from `vela restore --list`", time(wall_ms), self.name).into());
        }
        let mut file = File::create(file)?;
        file.write_all(request.as_bytes())?;
        file.sync_all()?;
        Ok(say(&format!(
            "Appending {} as of {}.",
            self.name,
            time(wall_ms)
        ))?)
    }

    /// All of the command but its source.
    fn copy_command(&self) -> Outcome<process::Command> {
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

fn copy_from(broker: &PrivateBroker, mut command: process::Command) -> Outcome<()> {
    command.args(["--url", &broker.url, "--admin-url", &broker.admin_url]);
    let mut copy = command
        .env("PULSAR_TOKEN", fs::read_to_string(&broker.token)?)
        .spawn()?;
    loop {
        match copy.try_wait()? {
            Some(status) if status.success() => return Ok(()),
            Some(_) => return Err("not everything is back; the same command continues".into()),
            None if broker.has_stopped() => copy.kill()?,
            None => {}
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}
