//! Finds the password for a server. The password file is read for each connection, so a new password needs no restart.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::{fs, io};

use crate::location::{Location, SOCKET_FOLDER, Server};

/// An error says why the password file is ignored. That matters only to a server that asks for a password.
pub(crate) fn find(location: &Location, server: &Server) -> Result<Option<String>, String> {
    if let Some(given) = location.get("password") {
        return Ok(Some(given.to_owned()));
    }
    let text = match location.file("passfile", ".pgpass") {
        Some(path) => read(&path)
            .map_err(|error| format!("the password file {} is ignored: {error}", path.display())),
        None => Ok(String::new()),
    };
    let host = if server.host == SOCKET_FOLDER {
        "localhost"
    } else {
        &server.host
    };
    let key = [
        host,
        &server.port.to_string(),
        &location.dbname,
        &location.user,
    ];
    let mut lines = text.as_deref().unwrap_or_default().lines();
    match lines
        .find_map(|line| of_line(line, key))
        .or(location.spare_password.clone())
    {
        None => text.map(|_| None),
        found => Ok(found),
    }
}

fn read(path: &Path) -> io::Result<String> {
    let metadata = fs::metadata(path)?;
    match metadata.is_file() && metadata.permissions().mode() & 0o077 == 0 {
        true => fs::read_to_string(path),
        false => Err(io::Error::other(
            "it must be a file that only its owner can use (chmod 600)",
        )),
    }
}

/// The password of a line `host:port:database:user:password`, if its fields match.
fn of_line(mut line: &str, key: [&str; 4]) -> Option<String> {
    for wanted in key {
        let (value, rest) = field(line);
        line = rest.filter(|_| value == wanted || line.starts_with("*:"))?;
    }
    Some(field(line).0)
}

/// The first field without its escapes, and what follows its colon.
fn field(text: &str) -> (String, Option<&str>) {
    let (mut value, mut rest) = (String::new(), text.chars());
    loop {
        match rest.next() {
            None => return (value, None),
            Some(':') => return (value, Some(rest.as_str())),
            Some('\\') => value.push(rest.next().unwrap_or('\\')),
            Some(other) => value.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_matches_with_wildcards_and_escapes() {
        for (line, expected) in [
            (r"\:\:1:5:d:u:a\:b\\:c", Some(r"a:b\")),
            ("*:*:*:*:p", Some("p")),
            (r"\*:*:*:*:p", None),
            ("#*:*:*:*:p", None),
            ("*:6:*:*:p", None),
            ("*:*:*:u", None),
        ] {
            assert_eq!(
                of_line(line, ["::1", "5", "d", "u"]).as_deref(),
                expected,
                "{line}"
            );
        }
    }
}
