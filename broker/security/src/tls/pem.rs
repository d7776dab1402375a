//! Reads certificates and keys from PEM files. Errors never quote the file, because it may contain
//! a private key.

use std::fs::File;
use std::io::Read;
use tokio_rustls::rustls::pki_types::pem::{Error, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Maximum size of a PEM file, in bytes. A bundle of all public CAs is about a quarter of this
/// size.
const MAX_FILE: u64 = 1 << 20;

const DAMAGED: &str = "it is not valid PEM: a section is cut short, or is not base64";

/// Reads a PEM file. The error is a sentence for the operator.
pub fn read(path: &str) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_FILE + 1).read_to_end(&mut bytes))
        .map_err(|error| error.to_string())?;
    if bytes.len() as u64 > MAX_FILE {
        return Err(format!("it is larger than {MAX_FILE} bytes"));
    }
    Ok(bytes)
}

/// Normalizes PEM text that editors or YAML have altered with UTF-16, a byte order mark, other line
/// endings or indentation.
pub fn normalize(bytes: &[u8]) -> String {
    let text = vela_input::text(bytes.to_vec());
    let text = text.unwrap_or_else(|_| String::from_utf8_lossy(bytes).into_owned());
    let lines = text.split(['\r', '\n']);
    lines.flat_map(|line| [line.trim(), "\n"]).collect()
}

/// Parses all certificates in a PEM file, in order. Fails if there is none.
pub fn certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    let text = normalize(bytes);
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    match found {
        Ok(found) if found.is_empty() => {
            Err("it has no section BEGIN CERTIFICATE; only PEM is read")
        }
        Ok(found) => Ok(found),
        Err(_) => Err(DAMAGED),
    }
}

/// Parses the first private key in a PEM file: PKCS #8, PKCS #1 or SEC 1.
pub fn private_key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, &'static str> {
    let text = normalize(bytes);
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
        _ if text.contains("ENCRYPTED") => {
            "the key is encrypted; decrypt it with `openssl pkey -in FILE`"
        }
        Error::NoItemsFound => {
            "it has no section BEGIN PRIVATE KEY, RSA PRIVATE KEY or EC PRIVATE KEY"
        }
        _ => DAMAGED,
    })
}
