//! The load generator: minimal pipelined clients of the Pulsar binary protocol that use less CPU
//! than the broker they measure.
//!
//! A run ([`engine`]) opens its connections with blocking requests ([`setup`], [`connection`]) and
//! distributes them to one glommio executor per CPU ([`worker`]), each with a single task
//! ([`links`]). After that, nothing is allocated per message. Frames are encoded once and patched
//! for each send ([`message`], [`publisher`]). Receipts and deliveries are parsed in place
//! ([`wire`]) and matched with the sent messages ([`pending`], [`consumers`], [`verify`]). A run
//! with missing, duplicated, corrupt or reordered messages is invalid, which its exit code reports.
//! The sink and idle connections use the same socket loop in one thread on epoll. The baseline
//! server ([`floor`]) uses one thread on io_uring.
//!
//! This crate is internal: any release may change its API.

mod answers;
mod args;
mod connection;
mod consume;
mod consumers;
mod credentials;
mod engine;
mod error;
mod floor;
mod healthy;
mod hlog;
mod idle;
mod links;
mod measure;
mod message;
mod observer;
mod pending;
mod progress;
mod proxy;
mod publish;
mod publisher;
mod report;
mod report_page;
mod result;
mod run;
mod scenario;
mod schedule;
mod scheduled;
mod setup;
mod sink;
mod start;
mod transactions;
mod transport;
mod verify;
mod wire;
mod worker;

use std::process::ExitCode;

use clap::Parser as _;

use crate::args::{BenchCli, BenchCommand, StandaloneScenario};

/// Exit code: the benchmark could not be carried out.
const FAILED: u8 = 1;
/// Exit code: the arguments are invalid.
const WRONG: u8 = 2;
/// Exit code: verification found a fault, such as a lost or duplicated message.
const INVALID: u8 = 3;

fn main() -> ExitCode {
    if let Err(error) = vela_input::restrict_name_resolution() {
        eprintln!("vela-bench: {error}");
        return ExitCode::from(FAILED);
    }
    let cli = BenchCli::parse();
    if let Some(target) = cli.command.target()
        && let Err(failure) = credentials::install(&target.security)
    {
        eprintln!("vela-bench: {failure}");
        return ExitCode::from(WRONG);
    }
    let result = match &cli.command {
        BenchCommand::Run(args) => match &args.own {
            Some(StandaloneScenario::Scheduled(args)) => scheduled::run(args),
            None => match run::read(args) {
                Ok((name, settings)) => run::run(args, name, settings),
                Err(failure) => {
                    eprintln!("vela-bench: {failure}");
                    return ExitCode::from(WRONG);
                }
            },
        },
        BenchCommand::Publish(args) => publish::run(args),
        BenchCommand::Consume(args) => consume::run(args),
        BenchCommand::Transactions(args) => transactions::run(args),
        BenchCommand::Idle(args) => idle::run(args),
        BenchCommand::Start(args) => start::run(args),
        BenchCommand::Sink(args) => sink::run(args).map(|()| true),
        BenchCommand::Floor(args) => floor::run(args).map(|()| true),
        BenchCommand::Report(args) => report_page::run(args).map(|()| true),
        BenchCommand::Proxy(args) => proxy::run(args).map(|()| true),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(INVALID),
        Err(failure) => {
            eprintln!("vela-bench: {failure}");
            ExitCode::from(FAILED)
        }
    }
}
