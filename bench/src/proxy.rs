//! A fault-injecting proxy between the load generator and the broker. It shows that verification
//! really detects lost, duplicated, reordered and corrupt messages.
//!
//! The proxy relays whole frames with two threads per connection, and rewrites lookup responses to
//! point to itself. It is not used for performance measurements.

mod fault;

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use bytes::BytesMut;
use clap::Args;
use vela_codec::{decode_command, encode};
use vela_proto::base_command::Type;

use self::fault::{ConnectionFaultState, FaultInjectionArgs, FrameFaultSelector};
use crate::connection::ResolvedBrokerAddress;
use crate::error::{BenchErrorContext as _, Result};
use crate::sink;
use crate::wire::{FrameInputBuffer, READ_SIZE, RawFrame};

/// Maximum number of injected faults that are printed. Later faults are injected silently.
const TOLD_MAX: u64 = 1000;

#[derive(Debug, Clone, Args)]
pub(crate) struct FaultProxyArgs {
    /// Broker to forward connections to
    #[arg(long, default_value = "pulsar://127.0.0.1:6650", value_name = "URL")]
    to: String,
    /// Port on 127.0.0.1; 0 picks a free port
    #[arg(long, default_value_t = 0, value_name = "PORT")]
    port: u16,
    #[command(flatten)]
    faults: FaultInjectionArgs,
}

/// State shared by all connections of the proxy.
struct FaultProxyState {
    url: String,
    faults: Mutex<FrameFaultSelector>,
    told: Mutex<u64>,
}

impl FaultProxyState {
    fn tell(&self, done: Option<String>) {
        if let Some(done) = done {
            let mut told = lock(&self.told);
            *told += 1;
            if *told <= TOLD_MAX {
                println!("proxy: {done}");
            }
        }
    }
}

/// A client connection and its corresponding connection to the broker.
struct ProxiedConnection {
    client: TcpStream,
    broker: TcpStream,
    /// The connection's fault state. The lock is held while writing to the client, so that the two
    /// threads do not interleave frames.
    link: Mutex<ConnectionFaultState>,
}

impl ProxiedConnection {
    /// Shuts down both sockets, so that the end of one direction also ends the other.
    fn end(&self, result: Result<()>) {
        if let Err(failure) = result {
            eprintln!("proxy: {failure}");
        }
        for socket in [&self.client, &self.broker] {
            // The socket may already be closed.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    fn broker_to_client(&self, shared: &FaultProxyState) -> Result<()> {
        pass(&self.broker, |frames| {
            let mut out = BytesMut::new();
            let mut link = lock(&self.link);
            while let Some(frame) = frames.next()? {
                if frame.type_is(Type::LookupResponse) {
                    redirect(frame, &shared.url, &mut out)?;
                    continue;
                }
                let done = link.relay_to_client(frame, &mut lock(&shared.faults), &mut out);
                shared.tell(done);
            }
            write(&self.client, &out)
        })
    }

    fn client_to_broker(&self, shared: &FaultProxyState) -> Result<()> {
        pass(&self.client, |frames| {
            let (mut out, mut back) = (BytesMut::new(), BytesMut::new());
            while let Some(frame) = frames.next()? {
                // Take the lock only for SENDs. The other thread holds it while blocked on a client
                // that is not reading, and the client's other commands must still get through.
                if frame.type_is(Type::Send) && lock(&shared.faults).drops_sends() {
                    let mut link = lock(&self.link);
                    let done =
                        link.relay_send(frame, &mut lock(&shared.faults), &mut out, &mut back);
                    write(&self.client, &back)?;
                    back.clear();
                    drop(link);
                    shared.tell(done);
                } else {
                    fault::append(frame, &mut out);
                }
            }
            write(&self.broker, &out)
        })
    }
}

/// Runs the proxy until the process is terminated.
pub(crate) fn run(args: &FaultProxyArgs) -> Result<()> {
    let broker = ResolvedBrokerAddress::resolve(&args.to)?;
    if broker.tls_host.is_some() {
        return crate::error::fail("the proxy does not speak TLS: --to must be pulsar://HOST:PORT");
    }
    let (listener, url) = sink::bind(args.port)?;
    println!("proxy is ready: {url}");
    let shared = Arc::new(FaultProxyState {
        url,
        faults: Mutex::new(FrameFaultSelector::new(args.faults)),
        told: Mutex::new(0),
    });
    loop {
        let (client, _) = listener
            .accept()
            .context(|| "cannot accept a connection".into())?;
        // If the connection cannot be forwarded, it is dropped and the client sees it close.
        if let Err(failure) = join(client, &broker, &shared) {
            eprintln!("proxy: {failure}");
        }
    }
}

fn join(
    client: TcpStream,
    to: &ResolvedBrokerAddress,
    shared: &Arc<FaultProxyState>,
) -> Result<()> {
    let broker = TcpStream::connect(to.socket)
        .context(|| format!("cannot connect to the broker at {}", to.socket))?;
    for socket in [&client, &broker] {
        socket
            .set_nodelay(true)
            .context(|| "cannot set up a connection".into())?;
    }
    let pair = Arc::new(ProxiedConnection {
        client,
        broker,
        link: Mutex::new(ConnectionFaultState::default()),
    });
    for direction in [
        ProxiedConnection::broker_to_client,
        ProxiedConnection::client_to_broker,
    ] {
        let (pair, shared) = (Arc::clone(&pair), Arc::clone(shared));
        thread::spawn(move || pair.end(direction(&pair, &shared)));
    }
    Ok(())
}

/// Reads until the end of the stream. After each read, calls `whole` to consume the complete
/// frames.
fn pass(
    mut from: &TcpStream,
    mut whole: impl FnMut(&mut FrameInputBuffer) -> Result<()>,
) -> Result<()> {
    let mut input = FrameInputBuffer::new(READ_SIZE);
    loop {
        match from.read(input.space()) {
            Ok(0) => return Ok(()),
            Ok(n) => input.filled(n),
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            // The other direction has shut down the socket, or the peer has disconnected. Both are
            // a normal end.
            Err(_) => return Ok(()),
        }
        whole(&mut input)?;
    }
}

fn write(mut to: &TcpStream, bytes: &[u8]) -> Result<()> {
    // A failed write means that the peer has disconnected, which the thread reading from that peer
    // detects.
    let _ = to.write_all(bytes);
    Ok(())
}

/// Forwards a lookup response, replacing the broker's URL with the proxy's.
fn redirect(frame: RawFrame<'_>, url: &str, out: &mut BytesMut) -> Result<()> {
    let mut command =
        decode_command(frame.command).context(|| "a damaged answer of LOOKUP".into())?;
    if let Some(answer) = &mut command.lookup_topic_response
        && answer.broker_service_url.is_some()
    {
        answer.broker_service_url = Some(url.into());
    }
    encode::command(&command, out);
    Ok(())
}

/// Locks a mutex, ignoring poisoning. The protected counters are never left partially updated.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
