//! Reads a key or a password file given in any form that Pulsar accepts. Errors never include a
//! value that could be the secret.

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Maximum size of a key, key set, discovery document or password file, in bytes. Anything larger
/// is an error.
pub(super) const SOURCE_MAX: u64 = 1 << 20;

/// Reads the bytes given as `file:///path`, `file:/path`, a plain path, `data:[type];base64,...`,
/// or bare base64 or base64url.
pub(super) fn read(value: &str) -> Result<Vec<u8>, String> {
    if let Some(path) = value.strip_prefix("file:") {
        return read_file(path.strip_prefix("//").unwrap_or(path));
    }
    if let Some(url) = value.strip_prefix("data:") {
        // Require the semicolon. Without it, Pulsar uses the text itself as the key
        // (apache/pulsar#6761).
        let data = url
            .split_once(";base64,")
            .and_then(|(_, data)| decode(data));
        return data
            .ok_or_else(|| "a data URL must be data:;base64, followed by base64".to_owned());
    }
    if Path::new(value).exists() {
        return read_file(value);
    }
    // A path can be valid base64. A missing file must not become a guessable key.
    let padded = value.ends_with('=');
    let bytes = decode(value)
        .filter(|_| padded || !reads_as_path(value))
        .ok_or(
            "no such file exists, and it does not look like base64: write file:///PATH or data:;base64,DATA",
        )?;
    if !padded {
        tracing::warn!(
            "a key or password file is read as base64, because no file has that name: write file:///PATH or \
             data:;base64,DATA to say which is meant"
        );
    }
    Ok(bytes)
}

/// Guesses whether `value` is a path rather than base64. In the base64 of random bytes, more than
/// half of the characters are uppercase letters and digits, and two fifths are lowercase letters.
fn reads_as_path(value: &str) -> bool {
    let count = |kind: fn(&u8) -> bool| value.bytes().filter(kind).count();
    value.starts_with('/')
        || count(u8::is_ascii_uppercase) + count(u8::is_ascii_digit) < value.len() / 5
        || (count(u8::is_ascii_lowercase) == 0 && value.contains(['/', '_', '-']))
}

fn decode(text: &str) -> Option<Vec<u8>> {
    let url_safe = |_| BASE64_URL_SAFE_NO_PAD.decode(text.trim_end_matches('='));
    BASE64_STANDARD.decode(text).or_else(url_safe).ok()
}

pub(super) fn read_file(path: &str) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(SOURCE_MAX + 1).read_to_end(&mut bytes)) {
        Ok(size) if size as u64 <= SOURCE_MAX => Ok(bytes),
        Ok(_) => Err(format!("{path} is larger than {SOURCE_MAX} bytes")),
        Err(error) => Err(format!("cannot read {path}: {error}")),
    }
}

/// Writes a new file that only its owner can read. Fails if the file exists, because it may be a
/// key that is in use.
pub(super) fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}
