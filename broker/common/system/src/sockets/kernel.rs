//! The socket options and queries that implement the socket buffer budget. Sizes are as the kernel
//! counts them, including its overhead.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::Duration;

use libc::{IPPROTO_TCP, SOL_SOCKET, c_int};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, SocketType};

/// The socket option that selects which buffers the kernel must not auto-tune. Setting a buffer's
/// size also locks that buffer.
const SO_BUF_LOCK: c_int = 72;
const RECEIVE_LOCK: usize = 2;

fn checked(result: c_int) -> io::Result<()> {
    match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn set(socket: BorrowedFd<'_>, level: c_int, name: c_int, value: usize) -> io::Result<()> {
    let value = c_int::try_from(value).unwrap_or(c_int::MAX);
    let (pointer, len) = ((&raw const value).cast(), size_of::<c_int>() as u32);
    // SAFETY: the kernel reads one int, which outlives the call.
    checked(unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, pointer, len) })
}

/// Reads a socket option that consists of 32-bit words. Words that an older kernel does not provide
/// are `u32::MAX`.
fn get<const N: usize>(
    socket: BorrowedFd<'_>,
    level: c_int,
    name: c_int,
) -> io::Result<[usize; N]> {
    let mut words = [u32::MAX; N];
    let (mut len, pointer) = (size_of_val(&words) as u32, words.as_mut_ptr().cast());
    // SAFETY: the kernel writes at most `len` bytes, and any bits are valid words.
    checked(unsafe { libc::getsockopt(socket.as_raw_fd(), level, name, pointer, &raw mut len) })?;
    Ok(words.map(|word| word as usize))
}

fn count(socket: BorrowedFd<'_>, request: libc::Ioctl) -> io::Result<usize> {
    let mut bytes: c_int = 0;
    // SAFETY: both ioctl requests used in this module write one int.
    checked(unsafe { libc::ioctl(socket.as_raw_fd(), request, &raw mut bytes) })?;
    Ok(usize::try_from(bytes).unwrap_or(0))
}

fn sysctl(path: &str) -> Option<usize> {
    let text = std::fs::read_to_string(format!("/proc/sys/net/{path}")).ok()?;
    text.split_whitespace().last()?.parse().ok()
}

/// Returns the maximum of the kernel's receive buffer auto-tuning (`tcp_rmem`), or its default if
/// unreadable.
pub(super) fn largest_receive_buffer() -> usize {
    sysctl("ipv4/tcp_rmem").unwrap_or(6 << 20)
}

/// Returns the largest size that [`set_receive_buffer`] can set. Falls back to the default, because
/// a container may not see `rmem_max`.
pub(super) fn largest_settable_buffer() -> usize {
    2 * sysctl("core/rmem_max").unwrap_or(208 << 10)
}

/// Returns whether the kernel closes the TCP window of a full buffer regardless of the window
/// scale. This is off by default.
pub(super) fn shrinks_windows() -> bool {
    sysctl("ipv4/tcp_shrink_window") == Some(1)
}

pub(super) fn can_unlock() -> bool {
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None);
    socket.is_ok_and(|socket| unlock_both(socket.as_fd()).is_ok())
}

pub(super) fn unlock_both(socket: BorrowedFd<'_>) -> io::Result<()> {
    set(socket, SOL_SOCKET, SO_BUF_LOCK, 0)
}

/// Locks the size of the receive buffer, and lets the kernel auto-tune only the send buffer.
pub(super) fn lock_only_receiving(socket: BorrowedFd<'_>) -> io::Result<()> {
    set(socket, SOL_SOCKET, SO_BUF_LOCK, RECEIVE_LOCK)
}

pub(super) fn limit_segments(socket: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
    set(socket, IPPROTO_TCP, libc::TCP_MAXSEG, bytes)
}

pub(super) fn receive_buffer(socket: BorrowedFd<'_>) -> io::Result<usize> {
    get(socket, SOL_SOCKET, libc::SO_RCVBUF).map(|[bytes]| bytes)
}

/// Sets the receive buffer size. The kernel grants at most twice `net.core.rmem_max`, which is
/// often only 416 KiB.
pub(super) fn set_receive_buffer(socket: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
    set(socket, SOL_SOCKET, libc::SO_RCVBUF, bytes / 2)
}

/// Enlarges the receive buffer to about `bytes`, even beyond `net.core.rmem_max`. This works
/// because the kernel grows an unlocked buffer to fit its low-water mark (`tcp_set_rcvlowat`). Only
/// the socket's owner may call this, because the owner also sets that mark.
pub(super) fn enlarge_receive_buffer(socket: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
    let [mark] = get(socket, SOL_SOCKET, libc::SO_RCVLOWAT)?;
    unlock_both(socket)?;
    // The kernel sizes the receive buffer at one to four times the low-water mark, depending on
    // packet overhead, so approach the target size from below.
    let mut trial = bytes / 4;
    let enlarged = (0..4).try_for_each(|_| {
        set(socket, SOL_SOCKET, libc::SO_RCVLOWAT, trial)?;
        trial = trial * bytes / receive_buffer(socket)?.max(trial);
        Ok(())
    });
    set(socket, SOL_SOCKET, libc::SO_RCVLOWAT, mark)?;
    lock_only_receiving(socket).and(enlarged)
}

/// Sets the maximum TCP window. The kernel adjusts this limit automatically only for buffers that
/// it auto-tunes.
pub(super) fn limit_window(socket: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
    set(socket, IPPROTO_TCP, libc::TCP_WINDOW_CLAMP, bytes)
}

pub(super) fn set_send_buffer(socket: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
    set(socket, SOL_SOCKET, libc::SO_SNDBUF, bytes / 2)
}

/// Makes the socket poll as writable only while less than half of `bytes` is unsent. 0 restores the
/// system default.
pub(super) fn set_unsent_mark(socket: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
    set(socket, IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, bytes)
}

/// Returns the number of written bytes that the peer has not acknowledged.
pub(super) fn unacknowledged(socket: BorrowedFd<'_>) -> io::Result<usize> {
    count(socket, libc::TIOCOUTQ)
}

/// Returns the number of written bytes that have not been transmitted yet.
pub(super) fn unsent(socket: BorrowedFd<'_>) -> io::Result<usize> {
    count(socket, libc::SIOCOUTQNSD as libc::Ioctl)
}

/// Returns the kernel memory used by the receive queue, in bytes.
pub(super) fn received_memory(socket: BorrowedFd<'_>) -> io::Result<usize> {
    get(socket, SOL_SOCKET, libc::SO_MEMINFO).map(|[received]| received)
}

/// Returns the kernel memory used by the receive queue and by the send queue, in bytes.
pub(super) fn queued_memory(socket: BorrowedFd<'_>) -> io::Result<(usize, usize)> {
    let [received, _, _, _, _, written] = get(socket, SOL_SOCKET, libc::SO_MEMINFO)?;
    Ok((received, written))
}

/// Returns whether the socket is writable. If not, the kernel will report when it becomes writable,
/// even to an edge-triggered epoll.
pub(super) fn is_writable(socket: BorrowedFd<'_>) -> io::Result<bool> {
    let mut polled = [PollFd::from_borrowed_fd(socket, PollFlags::OUT)];
    rustix::io::retry_on_intr(|| poll(&mut polled, Some(&Timespec::default())))?;
    match polled[0].revents() {
        events if events.intersects(PollFlags::ERR | PollFlags::HUP) => {
            Err(io::ErrorKind::ConnectionReset.into())
        }
        events => Ok(!events.is_empty()),
    }
}

/// The `TCP_INFO` statistics of a connection's network path.
pub(super) struct TcpPathInfo {
    /// The shortest recent round-trip time.
    pub(super) round_trip: Duration,
    /// Bytes that may be in flight by the next round trip.
    pub(super) send_window: usize,
    /// The receive window last advertised to the peer. Available since Linux 6.2.
    pub(super) receive_window: Option<usize>,
    /// The largest receive window that the kernel would advertise now.
    pub(super) receive_window_bound: usize,
}

pub(super) fn path(socket: BorrowedFd<'_>) -> io::Result<TcpPathInfo> {
    // The array is `struct tcp_info` from linux/tcp.h. The C library's declaration ends before
    // `min_rtt`.
    let info: [usize; 59] = get(socket, IPPROTO_TCP, libc::TCP_INFO)?;
    let (snd_mss, rtt, snd_cwnd, min_rtt, snd_wnd) =
        (info[4], info[17], info[20], info[37], info[57]);
    let (rcv_ssthresh, rcv_wnd) = (info[16], info[58]);
    Ok(TcpPathInfo {
        receive_window: (rcv_wnd != u32::MAX as usize).then_some(rcv_wnd),
        receive_window_bound: rcv_ssthresh,
        round_trip: Duration::from_micros(min_rtt.min(rtt) as u64),
        send_window: snd_wnd.min(snd_cwnd.saturating_mul(2 * snd_mss)),
    })
}
