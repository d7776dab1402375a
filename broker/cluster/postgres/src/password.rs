//! Finds the password for a server. The password file is read for each connection, so a new password needs no restart.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use crate::location::{PostgresConnectOptions, PostgresHost, SOCKET_FOLDER};

const UNNAMED: &str = "no password is sent unless a setting names this database, or the password file has a line for this host";

/// Returns the password for `server`, if any. An error explains why no password is available, and
/// matters only if the server asks for a password.
pub(crate) fn find(
    location: &PostgresConnectOptions,
    server: &PostgresHost,
) -> Result<Option<String>, String> {
    if let Some(given) = location.get("password") {
        return Ok(Some(given.to_owned()));
    }
    let text = match location.file("passfile", ".pgpass") {
        Some(path) => read(&path)
            .map_err(|error| format!("the password file {} is ignored: {error}", path.display())),
        None => Ok(String::new()),
    };
    let found = of_file(&text?, location, server);
    match found.is_none() && location.is_recorded {
        true => Err(UNNAMED.into()),
        false => Ok(found),
    }
}

fn of_file(text: &str, location: &PostgresConnectOptions, server: &PostgresHost) -> Option<String> {
    // A URL read from the bucket is untrusted, so match on the address: its `hostaddr` could
    // redirect a trusted host name to any server.
    let host = match location.is_recorded {
        true => &server.address,
        false => &server.host,
    };
    let key = [
        if host == SOCKET_FOLDER {
            "localhost"
        } else {
            host
        },
        &server.port.to_string(),
        &location.dbname,
        &location.user,
    ];
    text.lines()
        .filter(|line| !(location.is_recorded && line.starts_with("*:")))
        .find_map(|line| of_line(line, key))
}

fn read(path: &Path) -> io::Result<String> {
    let metadata = fs::metadata(path)?;
    // Allow group read access for root-owned files, as libpq does for key files. A mounted
    // Kubernetes Secret belongs to root, and its pod reads it through the group.
    let forbidden = if metadata.uid() == 0 { 0o037 } else { 0o077 };
    match metadata.is_file() && metadata.mode() & forbidden == 0 {
        true => fs::read_to_string(path),
        false => Err(io::Error::other(
            "it must be a file that only its owner can use (chmod 600), or root's with mode 640",
        )),
    }
}

/// Returns the password of a password file line `host:port:database:user:password` if its fields
/// match `key`.
fn of_line(mut line: &str, key: [&str; 4]) -> Option<String> {
    for wanted in key {
        let (value, rest) = field(line);
        line = rest.filter(|_| value == wanted || line.starts_with("*:"))?;
    }
    Some(field(line).0)
}

/// Returns the first field of `text` unescaped, and the rest of the text after the colon.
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
    fn a_recorded_host_gets_only_a_password_that_is_listed_under_its_address() {
        let file = "*:*:*:*:any\nknown:*:*:*:listed";
        for (url, expected) in [
            ("postgres://u@known", Some("listed")),
            ("postgres://u@other", None),
            ("postgres://u@known?hostaddr=::1", None),
        ] {
            let [own, recorded] = [
                PostgresConnectOptions::parse(url, |_| None),
                PostgresConnectOptions::recorded(url, |_| None),
            ]
            .map(Result::unwrap)
            .map(|it| of_file(file, &it, it.servers.first().unwrap()));
            assert_eq!(
                (own.as_deref(), recorded.as_deref()),
                (Some("any"), expected),
                "{url}"
            );
        }
    }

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
