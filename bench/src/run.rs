//! The `run` command: executes a benchmark scenario, reports whether it passed verification, and
//! writes the result files.

use std::fs::{self, File};
use std::io::BufWriter;
use std::path::Path;

use vela_input::read_text;

use crate::args::BenchRunArgs;
use crate::engine::{self, BenchRunOutcome, BenchRunSpec};
use crate::error::{BenchErrorContext as _, Result, fail};
use crate::hlog::{self, LatencyKind};
use crate::measure;
use crate::observer::BrokerStatsSources;
use crate::progress::RunProgressDisplay;
use crate::publish::run_id;
use crate::report::PrintableReport as _;
use crate::result::{BenchResultFile, RunLabels};
use crate::scenario::{BUILT_IN, Settings};
use crate::setup::BenchRunTarget;

/// Maximum number of executor threads when `--cpu` is not given.
const EXECUTORS: usize = 4;

/// Loads the scenario and applies the flags to it. Returns its name (or file name) and its
/// settings.
///
/// # Errors
/// If the scenario does not exist, or a setting is invalid.
pub(crate) fn read(args: &BenchRunArgs) -> Result<(String, Settings)> {
    let (name, mut settings) = match (&args.scenario, &args.file) {
        (Some(name), _) if name == "scheduled" => {
            return fail("the flags of this scenario follow its name: run scheduled --help");
        }
        (Some(name), _) => (name.clone(), Settings::built_in(name)?),
        (None, Some(path)) => {
            let name = path.display().to_string();
            let text = read_text(path).context(|| format!("cannot read scenario {name}"))?;
            let settings = Settings::parse(&name, &text)?;
            (name, settings)
        }
        (None, None) => ("defaults".into(), Settings::default()),
    };
    args.overrides.apply(&mut settings);
    settings.check()?;
    // Check now that the output file is writable, instead of failing after the run.
    if let Some(path) = &args.out {
        let there = path.exists();
        let file = File::options().create(true).append(true).open(path);
        file.context(|| format!("cannot write the result to {}", path.display()))?;
        if !there {
            // Remove the empty file again, because it could be mistaken for a result.
            fs::remove_file(path).context(|| format!("cannot remove {}", path.display()))?;
        }
    }
    Ok((name, settings))
}

fn list_scenarios() {
    for (name, text) in BUILT_IN {
        let first_line = text.lines().next().unwrap_or_default();
        println!("{name:15} {}", first_line.trim_start_matches("# "));
    }
    println!("{:15} {}", "scheduled", crate::scheduled::ABOUT);
}

/// Runs the benchmark scenario loaded by [`read`] and returns whether it passed verification.
pub(crate) fn run(args: &BenchRunArgs, name: String, mut settings: Settings) -> Result<bool> {
    if args.list {
        list_scenarios();
        return Ok(true);
    }
    if args.show {
        print!("{}", settings.to_toml()?);
        return Ok(true);
    }
    let run = run_id();
    if !args.same_topics {
        settings.topic_prefix += &format!("-{run:08x}");
    }
    let cpus = args.target.cpus().unwrap_or_else(|| {
        let mut cpus = measure::processors_beside(args.target.broker_pid);
        cpus.truncate(EXECUTORS);
        cpus
    });
    let spec = BenchRunSpec {
        settings,
        place: BenchRunTarget {
            url: args.target.url.clone(),
            run,
            subscription: "vela-bench".into(),
            earliest: false,
        },
        any_run: false,
        messages: None,
        complete: true,
        unsubscribe: true,
        cpus: (!cpus.is_empty()).then_some(cpus),
        sources: BrokerStatsSources {
            pid: args.target.broker_pid,
            cgroup: args.broker_cgroup.clone(),
            metrics_url: args.metrics_url.clone(),
        },
        interruptible: true,
    };
    let mut progress = if args.quiet {
        RunProgressDisplay::quiet()
    } else {
        RunProgressDisplay::new()
    };
    let outcome = engine::run(&spec, &mut progress)?;
    let names = RunLabels {
        scenario: name,
        label: args.label.clone(),
    };
    let result = BenchResultFile::new(&spec, names, &outcome)?;
    if let Some(path) = &args.out {
        let mut text =
            serde_json::to_string_pretty(&result).context(|| "cannot write the result".into())?;
        text.push('\n');
        fs::write(path, text).context(|| format!("cannot write {}", path.display()))?;
    }
    if let Some(prefix) = &args.hdr {
        write_log(prefix, LatencyKind::Publish, &outcome)?;
        if spec.settings.subscriptions > 0 {
            write_log(prefix, LatencyKind::Delivery, &outcome)?;
        }
    }
    result.print(args.target.json)?;
    Ok(result.valid)
}

fn write_log(prefix: &Path, side: LatencyKind, outcome: &BenchRunOutcome) -> Result<()> {
    let suffix = match side {
        LatencyKind::Publish => ".publish.hlog",
        LatencyKind::Delivery => ".delivery.hlog",
    };
    let mut path = prefix.as_os_str().to_owned();
    path.push(suffix);
    let path = Path::new(&path);
    let file = File::create(path).context(|| format!("cannot write {}", path.display()))?;
    let seconds = |at: u64| at.saturating_sub(outcome.start_ns) as f64 / 1e9;
    let window = (seconds(outcome.from.at), seconds(outcome.to.at));
    hlog::write(
        &mut BufWriter::new(file),
        side,
        &outcome.intervals,
        outcome.started,
        window,
    )
}
