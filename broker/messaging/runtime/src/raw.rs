//! Wrappers for system calls that have no safe interface.
#![allow(unsafe_code)]

use std::io;
use std::net::TcpStream;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd};

/// Hands an open file to the glommio executor of this thread.
pub(super) fn on_executor(file: std::fs::File) -> glommio::io::BufferedFile {
    // SAFETY: the descriptor is open, and has no other owner.
    unsafe { glommio::io::BufferedFile::from_raw_fd(file.into_raw_fd()) }
}

/// Sets the number of bytes that must arrive before the socket counts as readable (`SO_RCVLOWAT`).
/// End of stream always counts as readable, and a read still returns any available bytes. Returns
/// false if the option could not be set.
pub(super) fn set_low_water(stream: &TcpStream, bytes: usize) -> bool {
    let bytes = libc::c_int::try_from(bytes).unwrap_or(libc::c_int::MAX);
    // SAFETY: the descriptor is open while the stream is borrowed; the kernel reads one int, which outlives the call.
    let answer = unsafe {
        libc::setsockopt(
            stream.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_RCVLOWAT,
            std::ptr::from_ref(&bytes).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    };
    answer == 0
}

/// Discards `len` already received bytes from the socket without copying them. Returns false if the
/// socket has failed.
pub(super) fn discard(stream: &TcpStream, len: usize) -> bool {
    let flags = libc::MSG_DONTWAIT | libc::MSG_TRUNC;
    // SAFETY: with MSG_TRUNC a TCP socket writes to no memory, see tcp(7).
    let taken = unsafe { libc::recv(stream.as_raw_fd(), std::ptr::null_mut(), len, flags) };
    usize::try_from(taken) == Ok(len)
}

/// Requests a scheduler time slice of `nanoseconds` for the calling thread, keeping its policy and
/// nice value. Linux before 6.12 ignores the request.
pub(super) fn set_time_slice(nanoseconds: u64) -> io::Result<()> {
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: 0,
        sched_flags: libc::SCHED_FLAG_KEEP_POLICY as u64,
        sched_nice: rustix::process::getpriority_process(None)?,
        sched_priority: 0,
        sched_runtime: nanoseconds,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the kernel reads `size` bytes of the attributes, which outlive the call.
    match unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
