//! The `report` command, which renders the result files of `vela-bench run` side by side on one
//! self-contained HTML page.

mod hlog;
mod html;
mod load;
mod model;
mod page;
mod svg;

use std::fs;
use std::path::PathBuf;

use clap::Args;

use crate::error::{BenchErrorContext as _, Result};

#[derive(Debug, Clone, Args)]
pub(crate) struct HtmlReportArgs {
    /// Result files of `run`, or the output directory of a comparison
    #[arg(required = true, value_name = "DIR|FILES")]
    paths: Vec<PathBuf>,
    /// Path of the HTML file to write
    #[arg(long, short, default_value = "report.html", value_name = "PATH")]
    output: PathBuf,
}

/// Reads the results and writes the HTML report.
pub(crate) fn run(args: &HtmlReportArgs) -> Result<()> {
    let page = page::page(&load::read(&args.paths)?);
    let name = args.output.display();
    fs::write(&args.output, &page).context(|| format!("cannot write {name}"))?;
    println!("{name}: {} KiB", page.len().div_ceil(1024));
    Ok(())
}

#[cfg(test)]
mod tests;
