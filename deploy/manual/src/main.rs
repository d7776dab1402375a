//! Writes the manual pages of the broker, and its completions for bash, zsh and fish:   vela-manual DIRECTORY
//!
//! It is a program of its own so that the broker need not carry what makes them.
//!
//! This crate is internal: any release may change its API.

use std::path::Path;
use std::process::ExitCode;

use clap_complete::Shell;

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let [directory] = arguments.as_slice() else {
        eprintln!("vela-manual: it takes one argument, the directory to write to");
        return ExitCode::from(2);
    };
    let directory = Path::new(directory);
    match write(directory) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!(
                "vela-manual: cannot write to {}: {error}",
                directory.display()
            );
            ExitCode::FAILURE
        }
    }
}

fn write(directory: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(directory)?;
    let mut command = vela_broker::cli::command();
    for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
        clap_complete::generate_to(shell, &mut command, "vela", directory)?;
    }
    // Completions have added the subcommands of `help` to theirs, and each would get an empty page.
    clap_mangen::generate_to(vela_broker::cli::command(), directory)
}
