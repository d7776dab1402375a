//! The command-line arguments of `vela-client`, named like those of Pulsar's `pulsar-client`.

use super::{Credentials, Security};
use crate::InitialPosition;
use clap::{Args, Parser, Subcommand, ValueEnum};
use std::path::PathBuf;
use vela_input::{bytes, duration};

/// Produces to and consumes from a broker that speaks the Apache Pulsar protocol.
///
/// Times need a unit (500ms, 30s, 5min). Sizes are in bytes or have a unit (64K, 512M, 1GiB; K, M
/// and G are powers of 1024).
#[derive(Debug, Parser)]
#[command(name = "vela-client", version, about, max_term_width = 120)]
pub struct Arguments {
    /// Use this context of `vela context` instead of the current one
    #[arg(long, global = true, value_name = "NAME")]
    pub context: Option<String>,
    /// Options for connecting to the broker.
    #[command(flatten)]
    pub connection: Connection,
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

/// Options for connecting to the broker.
#[derive(Debug, Args)]
pub struct Connection {
    /// The broker's URL: pulsar://HOST:PORT, or pulsar+ssl://HOST:PORT for TLS; separate several
    /// hosts with commas
    #[arg(
        long,
        global = true,
        env = "PULSAR_URL",
        default_value = "pulsar://127.0.0.1:6650"
    )]
    pub url: String,
    /// Authentication token: the token itself, token:TEXT, file:///PATH or env:NAME
    #[arg(long, global = true, env = "PULSAR_TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// Trust the certificates in this file instead of the public authorities
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "PULSAR_TLS_TRUST_CERT_PATH"
    )]
    pub tls_trust_cert_path: Option<PathBuf>,
    /// The client's TLS certificate
    #[arg(long, global = true, value_name = "FILE", requires = "tls_key_file")]
    pub tls_certificate_file: Option<PathBuf>,
    /// The private key of the client's certificate
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        requires = "tls_certificate_file"
    )]
    pub tls_key_file: Option<PathBuf>,
    /// Accept any server certificate (for tests only)
    #[arg(long, global = true)]
    pub tls_allow_insecure: bool,
    /// Accept a server certificate that does not match the host name
    #[arg(long, global = true)]
    pub tls_no_hostname_verification: bool,
    /// Credentials other than a token.
    #[command(flatten)]
    pub credentials: Credentials,
    /// The broker's advertised listener to use in lookups
    #[arg(long, global = true)]
    pub listener_name: Option<String>,
    /// Timeout for each request to the broker
    #[arg(long, global = true, default_value = "30s", value_parser = duration)]
    pub operation_timeout: std::time::Duration,
    /// Memory limit for messages that are waiting for their receipts; 0 means no limit
    #[arg(long, global = true, value_name = "SIZE", default_value = "64M", value_parser = bytes::<u64>)]
    pub memory_limit: u64,
    /// Write messages and the summary as JSON, one object per line, to standard output
    #[arg(long, global = true)]
    pub json: bool,
    /// Print only errors to standard error
    #[arg(long, global = true)]
    pub quiet: bool,
}

/// The subcommands of `vela-client`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Send messages to a topic
    Produce(Produce),
    /// Receive messages of a subscription
    Consume(Consume),
    /// Read messages from a position, without a subscription
    Read(Read),
    /// Copy topics with their schemas and subscriptions from the cluster at --url to the one at --to-url
    Copy(Box<super::copy::args::CopyTopics>),
    /// Send dead letters back to the topics that they came from
    Replay(super::replay::ReplayLetters),
}

impl Connection {
    /// Collects the TLS and authentication flags. They are public fields of `Connection`, so they
    /// cannot be replaced by a flattened `Security`.
    pub(super) fn security(&self) -> Security {
        Security {
            token: self.token.clone(),
            credentials: self.credentials.clone(),
            tls_trust_cert_path: self.tls_trust_cert_path.clone(),
            tls_certificate_file: self.tls_certificate_file.clone(),
            tls_key_file: self.tls_key_file.clone(),
            tls_allow_insecure: self.tls_allow_insecure,
            tls_no_hostname_verification: self.tls_no_hostname_verification,
        }
    }
}

/// The arguments of the `produce` command.
#[derive(Debug, Args)]
pub struct Produce {
    /// The topic to send to
    pub topic: String,
    /// A message to send; may be repeated
    #[arg(long, short, value_name = "TEXT")]
    pub messages: Vec<String>,
    /// A file to send as one message, byte for byte (one per line with --lines); may be repeated
    #[arg(long, short, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Send each line of the files, or of standard input, as a message
    ///
    /// A line ends with LF or CR LF, or with CR if the whole input has no LF. Line endings and a
    /// leading byte order mark are not sent. UTF-16 input with a byte order mark is converted to
    /// UTF-8. An empty line is an empty message. All other bytes are sent unchanged. For binary
    /// data, which may contain line endings, use one file per message without --lines.
    #[arg(long)]
    pub lines: bool,
    /// With --lines: send nothing for an empty line
    #[arg(long, requires = "lines")]
    pub skip_empty_lines: bool,
    /// Send generated messages of this size
    #[arg(long, value_name = "SIZE", value_parser = bytes::<usize>, conflicts_with_all = ["messages", "files", "lines"])]
    pub size: Option<usize>,
    /// How many times to send the given messages; with --size, the number of messages. 0 repeats
    /// until interrupted
    #[arg(long, short, visible_alias = "count", default_value_t = 1)]
    pub num_produce: u64,
    /// Messages per second; 0 means no limit
    #[arg(long, short, default_value_t = 0.0)]
    pub rate: f64,
    /// The key of all messages; an n in braces is replaced by a running number
    #[arg(long, short)]
    pub key: Option<String>,
    /// A property NAME=VALUE of all messages; may be repeated
    #[arg(long, short, value_name = "NAME=VALUE", value_parser = pair)]
    pub properties: Vec<(String, String)>,
    /// Delay the delivery of each message by this time
    #[arg(long, value_parser = duration)]
    pub deliver_after: Option<std::time::Duration>,
    /// The producer's name
    #[arg(long)]
    pub producer_name: Option<String>,
    /// Send each message individually instead of in batches
    #[arg(long, visible_alias = "db")]
    pub disable_batching: bool,
    /// Maximum number of messages in a batch
    #[arg(long, default_value_t = 1000)]
    pub batching_max_messages: u32,
    /// Maximum size of a batch
    #[arg(long, value_name = "SIZE", default_value = "128K", value_parser = bytes::<usize>)]
    pub batching_max_bytes: usize,
    /// Maximum time that a batch waits for more messages
    #[arg(long, default_value = "1ms", value_parser = duration)]
    pub batching_max_publish_delay: std::time::Duration,
    /// Split messages that exceed the broker's maximum message size into chunks
    #[arg(long, requires = "disable_batching")]
    pub chunking: bool,
    /// How to compress payloads
    #[arg(long, value_enum, default_value_t = Compression::None)]
    pub compression: Compression,
    /// Fail a send that has no receipt after this time; 0s disables the timeout
    #[arg(long, default_value = "30s", value_parser = duration)]
    pub send_timeout: std::time::Duration,
    /// Exit with an error when --memory-limit is reached, instead of waiting for receipts
    #[arg(long)]
    pub fail_fast: bool,
    /// The schema of the messages
    #[command(flatten)]
    pub schema: SchemaArguments,
}

/// The schema of the messages.
#[derive(Debug, Args)]
pub struct SchemaArguments {
    /// The schema of the values; by default auto when messages are printed as text, and else bytes
    #[arg(long, value_enum)]
    pub schema_type: Option<SchemaKind>,
    /// File with the schema definition, for the types json and avro
    #[arg(long, value_name = "FILE")]
    pub schema_definition: Option<PathBuf>,
}

/// The schema types that the command line supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum SchemaKind {
    /// The topic's own schema, of any type. Values are written and shown as in the web UI.
    Auto,
    /// Raw bytes, without a schema.
    Bytes,
    /// UTF-8 text.
    String,
    /// JSON with a schema definition.
    Json,
    /// Avro; values are written and shown as JSON.
    Avro,
}

/// The compression algorithms for payloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[allow(missing_docs, reason = "the names say it")]
pub enum Compression {
    None,
    Lz4,
    Zlib,
    Zstd,
    Snappy,
}

/// The arguments of the `consume` command.
#[derive(Debug, Args)]
pub struct Consume {
    /// The topic, several topics separated by commas, or a pattern with --regex
    pub topic: String,
    /// The name of the subscription
    #[arg(long, short)]
    pub subscription_name: String,
    /// The subscription type; by default exclusive, or shared for a scalable topic
    #[arg(long, short = 't', value_enum)]
    pub subscription_type: Option<Kind>,
    /// The position at which a new subscription starts
    #[arg(long, short = 'p', value_enum, default_value_t = Position::Latest)]
    pub subscription_position: Position,
    /// Treat the topic argument as a regular expression
    #[arg(long, short = 'e')]
    pub regex: bool,
    /// Do not acknowledge, so that the messages stay in the subscription's backlog
    #[arg(long)]
    pub no_ack: bool,
    /// The consumer's name
    #[arg(long)]
    pub consumer_name: Option<String>,
    /// Options shared by consume and read
    #[command(flatten)]
    pub receive: Receive,
}

/// The arguments of the `read` command.
#[derive(Debug, Args)]
#[command(mut_arg("num", |num| num.default_value_if("until_end", "true", "0")))]
pub struct Read {
    /// The topic to read
    pub topic: String,
    /// The position to start at: earliest, latest, or LEDGER:ENTRY[:PARTITION[:INDEX]]
    #[arg(
        long,
        short = 'm',
        default_value = "latest",
        default_value_if("compacted", "true", "earliest")
    )]
    pub start_message_id: String,
    /// Start at the start message instead of after it; with latest, at the last message of each
    /// partition
    #[arg(long, short = 'i')]
    pub start_message_id_inclusive: bool,
    /// Begin at the first message published at this time or later, in milliseconds since 1970
    #[arg(long, conflicts_with_all = ["start_message_id", "start_message_id_inclusive"])]
    pub start_publish_time: Option<u64>,
    /// Exit after reading the last available message
    #[arg(long)]
    pub until_end: bool,
    /// Read the compacted topic: the last value of each key, and what was published since the last
    /// compaction. Starts at the earliest message unless -m says otherwise
    #[arg(long)]
    pub compacted: bool,
    /// Your role, if the namespace has subscriptionAuthMode Prefix
    #[arg(long, value_name = "ROLE")]
    pub subscription_role_prefix: Option<String>,
    /// Options shared by consume and read
    #[command(flatten)]
    pub receive: Receive,
}

/// Options shared by the `consume` and `read` commands.
#[derive(Debug, Args)]
pub struct Receive {
    /// Number of messages to receive; 0 continues until interrupted
    #[arg(long, short, visible_alias = "num-messages", default_value_t = 1)]
    pub num: u64,
    /// Messages per second; 0 means no limit
    #[arg(long, short, default_value_t = 0.0)]
    pub rate: f64,
    /// Number of messages to prefetch from the broker
    #[arg(long, short = 'q', default_value_t = 1000)]
    pub receiver_queue_size: u32,
    /// Exit with an error if no message arrives for this long
    #[arg(long, value_parser = duration)]
    pub timeout: Option<std::time::Duration>,
    /// The output format of payloads
    #[arg(long, value_enum, default_value_t = Output::Text)]
    pub output: Output,
    /// Only count messages, without printing them
    #[arg(long)]
    pub hide_content: bool,
    /// The schema of the messages
    #[command(flatten)]
    pub schema: SchemaArguments,
}

/// The subscription types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[allow(missing_docs, reason = "the names say it")]
pub enum Kind {
    #[value(alias = "Exclusive")]
    Exclusive,
    #[value(alias = "Shared")]
    Shared,
    #[value(alias = "Failover")]
    Failover,
    #[value(name = "key_shared", aliases = ["Key_Shared", "key-shared"])]
    KeyShared,
}

/// The position at which a new subscription starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[allow(missing_docs, reason = "the names say it")]
pub enum Position {
    #[value(alias = "Latest")]
    Latest,
    #[value(alias = "Earliest")]
    Earliest,
}

impl From<Position> for InitialPosition {
    fn from(position: Position) -> Self {
        match position {
            Position::Latest => Self::Latest,
            Position::Earliest => Self::Earliest,
        }
    }
}

/// The output formats for payloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// As text; invalid UTF-8 is replaced.
    Text,
    /// As hexadecimal digits.
    Hex,
    /// Only the payload bytes, without separators.
    Raw,
}

fn pair(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("expected NAME=VALUE".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use super::*;
    use clap::CommandFactory as _;

    #[test]
    fn the_options_fit_together() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn they_are_those_of_pulsar_client() {
        let line =
            "vela-client --url pulsar://h:1 consume -s sub -t Shared -p Earliest -n 0 -q 5 t";
        let arguments = Arguments::try_parse_from(line.split(' ')).unwrap();
        let Command::Consume(consume) = arguments.command else {
            panic!()
        };
        assert_eq!(
            (consume.subscription_type, consume.receive.num),
            (Some(Kind::Shared), 0)
        );
        let line = "vela-client produce -m a -m b -n 3 -r 2.5 -k key -p x=y --json t";
        let arguments = Arguments::try_parse_from(line.split(' ')).unwrap();
        assert!(arguments.connection.json);
        let Command::Produce(produce) = arguments.command else {
            panic!()
        };
        assert_eq!(produce.messages, ["a", "b"]);
        assert_eq!(produce.properties, [("x".to_owned(), "y".to_owned())]);
        for wrong in [
            "produce t -p x",
            "consume t",
            "produce t --size 5 -m a",
            "produce t --chunking",
            "read t --tls-key-file k",
        ] {
            Arguments::try_parse_from(format!("vela-client {wrong}").split(' ')).unwrap_err();
        }
    }
}
