//! `vela tokens`: keys and tokens, with the subcommands and flags of `pulsar tokens`.

use super::algorithm::JwtAlgorithm;
use super::crypto::KeyMaterial;
use super::jws::UnverifiedJwt;
use super::jwt::VerifiedClaims;
use super::keys::{self, SigningKey, VerifyingKey};
use super::{AuthFailureReason, identity, source, wall_ms};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use clap::{Args, Command, CommandFactory, Parser, Subcommand};
use serde_json::{Map, Value, json};
use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Create and verify keys and tokens for token authentication
#[derive(Parser)]
#[command(name = "tokens", bin_name = "vela tokens")]
struct TokensCli {
    #[command(subcommand)]
    action: TokensSubcommand,
}

#[derive(Subcommand)]
enum TokensSubcommand {
    /// Generate a secret key for tokenSecretKey
    CreateSecretKey {
        /// Signature algorithm: HS256, HS384 or HS512
        #[arg(short = 'a', long, default_value = "HS256")]
        signature_algorithm: JwtAlgorithm,
        /// Write the key to this new file instead of standard output
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
        /// Encode the key in base64
        #[arg(short, long)]
        base64: bool,
    },
    /// Generate a private key, and a public key for tokenPublicKey
    CreateKeyPair {
        /// Signature algorithm: ES256 or ES384
        #[arg(short = 'a', long, default_value = "ES256")]
        signature_algorithm: JwtAlgorithm,
        /// Write the private key to this new file
        #[arg(long, value_name = "FILE")]
        output_private_key: PathBuf,
        /// Write the public key to this new file
        #[arg(long, value_name = "FILE")]
        output_public_key: PathBuf,
    },
    /// Create a token
    Create(CreateTokenArgs),
    /// Print the header and the claims of a token, without verifying it
    Show(TokenInputArgs),
    /// Verify a token and print its claims
    Validate(ValidateTokenArgs),
}

#[derive(Args)]
struct CreateTokenArgs {
    /// The role that the token authenticates
    #[arg(short, long, value_name = "ROLE")]
    subject: String,
    /// How long the token is valid: seconds, or a duration such as 30m, 12h, 7d, 1y. By default,
    /// the token never expires
    #[arg(short, long, value_name = "TIME", value_parser = seconds)]
    expiry_time: Option<u64>,
    /// The secret key: file:///PATH or data:;base64,DATA
    #[arg(long, value_name = "KEY", conflicts_with = "private_key")]
    secret_key: Option<String>,
    /// The private key, instead of a secret key: file:///PATH or data:;base64,DATA
    #[arg(long, value_name = "KEY")]
    private_key: Option<String>,
    /// Signature algorithm. By default, it is chosen from the key
    #[arg(short = 'a', long)]
    signature_algorithm: Option<JwtAlgorithm>,
}

#[derive(Args)]
struct ValidateTokenArgs {
    #[command(flatten)]
    input: TokenInputArgs,
    /// The secret key: file:///PATH or data:;base64,DATA
    #[arg(long, value_name = "KEY", conflicts_with = "public_key")]
    secret_key: Option<String>,
    /// The public key, instead of a secret key: file:///PATH or data:;base64,DATA
    #[arg(long, value_name = "KEY")]
    public_key: Option<String>,
    /// Accept only algorithms of the same family as this algorithm
    #[arg(short = 'a', long)]
    signature_algorithm: Option<JwtAlgorithm>,
}

#[derive(Args)]
struct TokenInputArgs {
    /// The token to read
    #[arg(env = "TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// Read the token from standard input
    #[arg(short = 'i', long)]
    stdin: bool,
    /// Read the token from a file
    #[arg(short = 'f', long, value_name = "FILE")]
    token_file: Option<String>,
}

/// Returns the clap definition of `vela tokens`, for the help, the man pages and shell completions.
#[must_use]
pub fn command() -> Command {
    TokensCli::command()
}

/// Runs `vela tokens` with the arguments that follow it.
pub fn run(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    // Translate Pulsar's two-letter short flags, which clap does not support.
    let mut pair_flag = "--private-key";
    let arguments = arguments
        .enumerate()
        .map(|(at, argument)| match argument.to_str() {
            Some("validate") if at == 0 => {
                pair_flag = "--public-key";
                argument
            }
            Some("-sk") => "--secret-key".into(),
            Some("-pk") => pair_flag.into(),
            _ => argument,
        });
    let tokens = TokensCli::parse_from(std::iter::once("tokens".into()).chain(arguments));
    let print = |bytes: Vec<u8>| {
        let written = io::stdout()
            .write_all(&bytes)
            .and_then(|()| io::stdout().flush());
        written.map_err(|error| format!("cannot write to standard output: {error}"))
    };
    match tokens.action.run().and_then(print) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("vela tokens: {error}");
            ExitCode::FAILURE
        }
    }
}

impl TokensSubcommand {
    /// Runs the subcommand, and returns the bytes to write to standard output.
    fn run(self) -> Result<Vec<u8>, String> {
        let line = match self {
            Self::CreateSecretKey {
                signature_algorithm,
                output,
                base64,
            } => {
                let key = keys::generate_secret(signature_algorithm)?;
                let key = if base64 {
                    BASE64_STANDARD.encode(key).into()
                } else {
                    key
                };
                return match output {
                    Some(path) => write(&path, &key).map(|()| Vec::new()),
                    None => Ok(key),
                };
            }
            Self::CreateKeyPair {
                signature_algorithm,
                output_private_key,
                output_public_key,
            } => {
                let (private, public) = keys::generate_pair(signature_algorithm)?;
                write(&output_private_key, &private)?;
                return write(&output_public_key, &public)
                    .map(|()| Vec::new())
                    .inspect_err(|_| {
                        // Remove the private key: half a key pair is useless, and would make the
                        // next attempt fail.
                        let _ = std::fs::remove_file(&output_private_key);
                    });
            }
            Self::Create(create) => create.token()?,
            Self::Show(input) => {
                let text = input.read()?;
                let token = UnverifiedJwt::parse(&text).ok_or(
                    "it is not a JSON Web Token, which has three base64url parts joined by dots",
                )?;
                format!("{}\n---\n{}", json!(token.header), json!(token.claims))
            }
            Self::Validate(validate) => validate.claims()?.to_string(),
        };
        Ok(format!("{line}\n").into())
    }
}

impl CreateTokenArgs {
    fn token(self) -> Result<String, String> {
        let key = match (self.secret_key, self.private_key) {
            (Some(key), _) => SigningKey::Secret(read_key(&key)?),
            (_, Some(key)) => SigningKey::Private(read_key(&key)?),
            _ => return Err("name the key with --secret-key or --private-key".to_owned()),
        };
        identity(&self.subject, None)
            .map_err(|_| "a role must have 1 to 1024 bytes and no control characters")?;
        let mut claims = Map::from_iter([("sub".to_owned(), self.subject.into())]);
        if let Some(seconds) = self.expiry_time {
            claims.insert(
                "exp".to_owned(),
                seconds.saturating_add(wall_ms() / 1000).into(),
            );
        }
        key.sign(self.signature_algorithm, &claims.into())
    }
}

impl ValidateTokenArgs {
    fn claims(self) -> Result<Value, String> {
        let mut key = match (self.secret_key, self.public_key) {
            (Some(key), _) => VerifyingKey::secret(&read_key(&key)?)?,
            (_, Some(key)) => VerifyingKey::public(&read_key(&key)?)?,
            _ => return Err("name the key with --secret-key or --public-key".to_owned()),
        };
        if let Some(wanted) = self.signature_algorithm {
            key.algorithms
                .retain(|each| each.key_type() == wanted.key_type());
        }
        let token = self.input.read()?;
        match (VerifiedClaims::verify(&token, &key, wall_ms(), 0), &key.key) {
            (Ok(claims), _) => Ok(claims.all.into()),
            (Err(failure @ AuthFailureReason::WrongSignature), KeyMaterial::Secret(secret)) => {
                Err(format!(
                    "the token is not valid: {failure:?}: {}",
                    secret_key_hint(&token, secret)
                ))
            }
            (Err(failure), _) => Err(format!("the token is not valid: {failure:?}")),
        }
    }
}

/// Returns a hint for a wrong signature, by trying other forms that the key may have had when the
/// token was signed.
fn secret_key_hint(token: &[u8], secret: &[u8]) -> &'static str {
    let has_signed = |secret: &[u8]| {
        VerifyingKey::secret(secret).is_ok_and(|key| {
            let failure = VerifiedClaims::verify(token, &key, wall_ms(), 0).err();
            !matches!(
                failure,
                Some(AuthFailureReason::WrongSignature | AuthFailureReason::WrongAlgorithm)
            )
        })
    };
    let without = |line_end: &[u8]| secret.strip_suffix(line_end).is_some_and(has_signed);
    let decoded = BASE64_STANDARD.decode(secret.trim_ascii());
    if without(b"\n") || without(b"\r\n") {
        "the key fits without the line end that follows it; remove the line end from the file"
    } else if decoded.is_ok_and(|decoded| has_signed(&decoded)) {
        "the key fits once it is decoded from base64; decode the file with `base64 -d`, or write data:;base64,DATA"
    } else {
        "it was signed with another key. A key file is used byte for byte: base64 is not decoded, and a line end counts"
    }
}

impl TokenInputArgs {
    fn read(self) -> Result<Vec<u8>, String> {
        let mut bytes = Vec::new();
        if self.stdin {
            let read = io::stdin().take(source::SOURCE_MAX).read_to_end(&mut bytes);
            read.map_err(|error| format!("cannot read standard input: {error}"))?;
        } else if let Some(path) = self.token_file {
            bytes = source::read_file(&path)?;
        } else {
            bytes = self
                .token
                .ok_or("give the token as an argument, or with --stdin or --token-file")?
                .into();
        }
        match vela_input::text(bytes)?.trim() {
            "" => Err("the token is empty".to_owned()),
            token => Ok(token.into()),
        }
    }
}

fn read_key(value: &str) -> Result<Vec<u8>, String> {
    source::read(value).map_err(|cause| format!("the key: {cause}"))
}

fn write(path: &Path, key: &[u8]) -> Result<(), String> {
    source::write_private(path, key)
        .map_err(|error| format!("cannot create {}: {error}", path.display()))
}

/// Parses a duration to seconds. The text is lowercased first, because Pulsar reads `10M` as
/// minutes but humantime reads it as months.
fn seconds(text: &str) -> Result<u64, humantime::DurationError> {
    let with_unit = |_| humantime::parse_duration(&text.to_lowercase()).map(|time| time.as_secs());
    text.parse().or_else(with_unit)
}
