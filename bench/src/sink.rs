//! A minimal server that immediately responds to every SEND with a receipt and discards the
//! message. Publishing to it measures the load generator's maximum throughput.

use std::io::Write as _;
use std::net::TcpListener;

use bytes::BytesMut;
use vela_codec::hot::SendView;
use vela_codec::{decode_command, encode};
use vela_proto::base_command::Type;

use crate::answers;
use crate::args::SinkServerArgs;
use crate::error::{BenchErrorContext as _, Result, fail};
use crate::links::EpollConnectionSet;
use crate::measure;
use crate::wire::RawFrame;

/// Timeout of one wait for socket events, in nanoseconds.
const TURN: u64 = 1_000_000_000;

/// Runs the server that answers every SEND with a receipt and discards the message, until the
/// process is terminated.
pub(crate) fn run(args: &SinkServerArgs) -> Result<()> {
    measure::pin_to(args.cpu.as_ref())?;
    let (listener, url) = bind(args.port)?;
    println!("sink is ready: {url}");
    std::io::stdout()
        .flush()
        .context(|| "cannot write the ready line".into())?;
    serve(listener, &url)
}

/// Binds a listener on 127.0.0.1 and returns it with its `pulsar://` URL.
pub(crate) fn bind(port: u16) -> Result<(TcpListener, String)> {
    let listener = TcpListener::bind(("127.0.0.1", port))
        .context(|| format!("cannot listen on 127.0.0.1:{port}"))?;
    let port = listener
        .local_addr()
        .context(|| "cannot determine the listening port".into())?
        .port();
    Ok((listener, format!("pulsar://127.0.0.1:{port}")))
}

/// Serves connections forever. An unsupported command stops the sink with an error.
pub(crate) fn serve(listener: TcpListener, url: &str) -> Result<()> {
    let mut net = EpollConnectionSet::new()?;
    net.listen(listener)?;
    let mut entry = 0;
    loop {
        net.poll(TURN, |_, frame, out, _| answer(frame, url, &mut entry, out))?;
        net.flush();
        net.closed.clear();
    }
}

fn answer(frame: RawFrame<'_>, url: &str, entry: &mut u64, out: &mut BytesMut) -> Result<()> {
    if frame.type_is(Type::Send) {
        let send = SendView::parse(frame.command).context(|| "a damaged SEND".into())?;
        *entry += 1;
        encode::send_receipt(
            out,
            send.producer_id,
            send.sequence_id,
            send.highest_sequence_id.unwrap_or(u64::MAX),
            1,
            *entry,
        );
        return Ok(());
    }
    let command = decode_command(frame.command).context(|| "a damaged command".into())?;
    if answers::answer(&command, url, out) {
        return Ok(());
    }
    fail(format!(
        "the sink only accepts publishes, not {}",
        command.r#type().as_str_name()
    ))
}
