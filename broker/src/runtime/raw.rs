//! What the safe interfaces do not offer.
#![allow(unsafe_code)]

use std::io;
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use tokio::io::unix::AsyncFd;

/// Sets how many bytes must have come before the socket counts as readable (`SO_RCVLOWAT`), or its peer must have ended. A
/// read takes what there is all the same. False: it could not be set.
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

/// Lets the calling task wait for a shared socket, without spending a second descriptor on it.
pub(super) fn register(socket: Arc<TcpStream>) -> io::Result<AsyncFd<Arc<TcpStream>>> {
    // SAFETY: the result owns a reference to the stream, so the descriptor stays open and the same while it lives.
    Ok(unsafe { AsyncFd::register(socket) }?)
}
