//! Calls `execve` in a process whose other threads are still running.
//!
//! `Command::exec` is unsuitable because it first resets SIGPIPE to its default action. A thread
//! that then writes to a closed socket would kill the process.
#![allow(unsafe_code)]

use std::convert::Infallible;
use std::ffi::{CString, NulError, OsStr, OsString, c_char};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

/// Replaces the process with `program`, keeping the environment and setting `variable` to 1. The
/// first of `arguments` is the program name.
pub(super) fn exec(
    program: &Path,
    arguments: impl Iterator<Item = OsString>,
    variable: &str,
) -> io::Result<Infallible> {
    let others = std::env::vars_os().filter(|(name, _)| name != variable);
    let pairs = others.chain([(variable.into(), "1".into())]);
    let environment = strings(pairs.map(|(name, value)| [name, value].join(OsStr::new("="))))?;
    let (program, arguments) = (
        CString::new(program.as_os_str().as_bytes())?,
        strings(arguments)?,
    );
    let (argv, envp) = (pointers(&arguments), pointers(&environment));
    // SAFETY: both arrays end with a null pointer, and they and their strings outlive the call.
    unsafe { libc::execve(program.as_ptr(), argv.as_ptr(), envp.as_ptr()) };
    Err(io::Error::last_os_error())
}

fn strings(texts: impl Iterator<Item = OsString>) -> Result<Vec<CString>, NulError> {
    texts.map(|text| CString::new(text.into_vec())).collect()
}

fn pointers(strings: &[CString]) -> Vec<*const c_char> {
    let pointers = strings.iter().map(|string| string.as_ptr());
    pointers.chain([std::ptr::null()]).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic)]
mod tests {
    use super::*;

    /// The test reruns itself in a child process, which then execs a shell.
    #[test]
    fn sigpipe_stays_ignored_through_an_exec() {
        if std::env::var_os("IS_CHILD").is_some() {
            let words = ["sh", "-c", "kill -PIPE $$; exit $IS_CHILD$ADDED"].map(OsString::from);
            let Err(error) = exec(Path::new("/bin/sh"), words.into_iter(), "ADDED");
            panic!("{error}");
        }
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.arg("sigpipe_stays_ignored").env("IS_CHILD", "4");
        assert_eq!(child.output().unwrap().status.code(), Some(41));
    }
}
