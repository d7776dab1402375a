//! Names the build for `vela --version`: the version, and the commit where one is known.
//! `SOURCE_COMMIT` names the commit for sources that are no checkout.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=SOURCE_COMMIT");
    let version = env!("CARGO_PKG_VERSION");
    let named = std::env::var("SOURCE_COMMIT").ok();
    let commit = named.filter(|name| !name.is_empty()).or_else(checked_out);
    println!(
        "cargo::rustc-env=COMMIT_OF_VELA={}",
        commit.as_deref().unwrap_or_default()
    );
    match commit {
        Some(commit) => println!("cargo::rustc-env=BUILD_OF_VELA={version} ({commit})"),
        None => println!("cargo::rustc-env=BUILD_OF_VELA={version}"),
    }
}

fn checked_out() -> Option<String> {
    // Sources that were unpacked inside another repository are not of its commit.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    for name in ["HEAD", "logs/HEAD"] {
        let file = git(&["rev-parse", "--git-path", name])?;
        // Cargo takes a missing file for a changed one.
        if Path::new(&file).exists() {
            println!("cargo::rerun-if-changed={file}");
        }
    }
    git(&["rev-parse", "--short=7", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
