//! Parses password files in the format of Apache's `htpasswd`.

use md5::{Digest, Md5};
use regex::Regex;
use std::collections::BTreeMap;
use subtle::ConstantTimeEq;

/// Regular expression for the supported password hashes: bcrypt, Apache's MD5, SHA-256 and SHA-512
/// crypt, and DES crypt.
const HASH: &str = r"(?x) ^(
      \$2[aby]\$[0-9]{2}\$[./0-9A-Za-z]{53}
    | \$apr1\$[./0-9A-Za-z]{1,8}\$[./0-9A-Za-z]{22}
    | \$[56]\$(rounds=[0-9]{1,9}\$)?[./0-9A-Za-z]{1,16}\$[./0-9A-Za-z]{43,86}
    | [./0-9A-Za-z]{13}
    )$";

/// Password hashes by user.
pub(super) struct HtpasswdFile(BTreeMap<String, String>);

impl HtpasswdFile {
    /// Parses an htpasswd file. Errors report only the line number, never the line's content.
    pub(super) fn parse(bytes: Vec<u8>) -> Result<Self, String> {
        let known = Regex::new(HASH).map_err(|error| error.to_string())?;
        let mut users = BTreeMap::new();
        for (number, line) in (1..).zip(vela_input::text(bytes)?.lines().map(str::trim)) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let Some((user, hash)) = line
                .split_once(':')
                .filter(|(_, hash)| known.is_match(hash))
            else {
                return Err(format!(
                    "line {number} is not USER:HASH with a known hash: write it with `htpasswd -B`"
                ));
            };
            users.insert(user.to_owned(), hash.to_owned());
        }
        Ok(Self(users))
    }

    /// Verifies a password, which is deliberately slow. A hash is computed even for an unknown
    /// user, so that timing does not reveal which users exist.
    pub(super) fn verify(&self, user: &str, password: &[u8]) -> bool {
        let own = self.0.get(user);
        let hash = own.or_else(|| self.0.values().next());
        std::hint::black_box(hash.is_some_and(|hash| matches(password, hash))) && own.is_some()
    }
}

fn matches(password: &[u8], hash: &str) -> bool {
    match hash
        .strip_prefix("$apr1$")
        .and_then(|rest| rest.split_once('$'))
    {
        Some((salt, digest)) => apr1(password, salt.as_bytes())
            .ct_eq(digest.as_bytes())
            .into(),
        None => pwhash::unix::verify(password, hash),
    }
}

/// Computes MD5 crypt with Apache's `$apr1$` prefix. The prefix is part of the hashed input, so the
/// library's `$1$` variant cannot be used.
fn apr1(password: &[u8], salt: &[u8]) -> Vec<u8> {
    const ALPHABET: &[u8] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    /// The order in which the digest's bytes are encoded, starting with the last.
    const ORDER: [usize; 16] = [11, 4, 10, 5, 3, 9, 15, 2, 8, 14, 1, 7, 13, 0, 6, 12];

    let alternate = Md5::new()
        .chain(password)
        .chain(salt)
        .chain(password)
        .finalize();
    let mut input = [password, b"$apr1$", salt].concat();
    input.extend(alternate.iter().cycle().take(password.len()));
    if let Some(&first) = password.first() {
        let bits = (0..=password.len().ilog2()).map(|bit| password.len() >> bit & 1);
        input.extend(bits.map(|bit| if bit == 1 { 0 } else { first }));
    }
    let digest = (0..1000).fold(Md5::digest(&input), |digest, round| {
        let (head, tail) = if round % 2 == 0 {
            (&*digest, password)
        } else {
            (password, &*digest)
        };
        Md5::new()
            .chain(head)
            .chain(if round % 3 == 0 { &[] } else { salt })
            .chain(if round % 7 == 0 { &[] } else { password })
            .chain(tail)
            .finalize()
    });
    let bytes = ORDER.iter().filter_map(|at| digest.get(*at));
    let number = bytes.fold(0, |number, byte| number << 8 | u128::from(*byte));
    (0..22)
        .filter_map(|digit| ALPHABET.get((number >> (6 * digit) & 63) as usize).copied())
        .collect()
}
