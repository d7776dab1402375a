//! Limits how much is read from one connection before other connections are served.

/// Maximum bytes read from one connection per event loop iteration and per system call. The limit
/// matters because the kernel's copy cannot be interrupted.
pub(super) const READ_BUDGET: usize = 256 * 1024;
/// Number of frames to read from one connection at a time while several connections publish: about
/// 200 µs of work. A smaller number would cost more in extra loop iterations than it saves in
/// latency.
const FRAME_BUDGET: usize = 192;
/// The lower bound on the bytes that may be read from one connection before other connections are
/// served.
const LEAST: usize = 32 * 1024;

/// Limits the bytes read from one connection before other connections are served. The limit adapts
/// to the size of the connection's frames.
#[derive(Debug)]
pub(super) struct ConnReadQuota {
    /// The size in bytes of the read being decoded, and the number of frames decoded from it so
    /// far.
    read: usize,
    frames: usize,
    /// The estimated size of the connection's frames, in bytes.
    frame_len: usize,
}

impl Default for ConnReadQuota {
    fn default() -> Self {
        Self {
            read: 0,
            frames: 0,
            frame_len: READ_BUDGET,
        }
    }
}

impl ConnReadQuota {
    /// Returns the number of bytes to read before other connections are served. `fair` means that
    /// several connections are publishing.
    pub(super) fn bytes(&self, fair: bool) -> usize {
        match fair {
            true => self
                .frame_len
                .saturating_mul(FRAME_BUDGET)
                .clamp(LEAST, READ_BUDGET),
            false => READ_BUDGET,
        }
    }

    /// Starts decoding a read of `bytes` bytes.
    pub(super) fn begin(&mut self, bytes: usize) {
        (self.read, self.frames) = (bytes, 0);
    }

    /// Returns the size in bytes of the read being decoded.
    pub(super) fn just_read(&self) -> usize {
        self.read
    }

    /// Counts one decoded frame.
    pub(super) fn frame(&mut self) {
        self.frames += 1;
    }

    /// Finishes decoding a read, and updates the frame size estimate. A short read is ignored,
    /// because it may be an ACK between large messages or the end of a large message.
    pub(super) fn end(&mut self) {
        let read = std::mem::take(&mut self.read);
        if read >= LEAST / 2
            && let Some(len) = read.checked_div(self.frames)
        {
            self.frame_len = len;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(reads: &[(usize, usize)]) -> ConnReadQuota {
        let mut portion = ConnReadQuota::default();
        for (bytes, frames) in reads {
            portion.begin(*bytes);
            (0..*frames).for_each(|_| portion.frame());
            portion.end();
        }
        portion
    }

    #[test]
    fn small_frames_are_read_in_small_portions_where_others_publish() {
        assert_eq!(ConnReadQuota::default().bytes(true), READ_BUDGET);
        let small = after(&[(READ_BUDGET, 2000)]);
        assert_eq!(
            (small.bytes(true), small.bytes(false)),
            (LEAST, READ_BUDGET)
        );
        assert_eq!(
            after(&[(READ_BUDGET, 256)]).bytes(true),
            1024 * FRAME_BUDGET
        );
    }

    #[test]
    fn acks_between_large_messages_do_not_cut_them_up() {
        let mixed = after(&[(READ_BUDGET, 0), (128 << 10, 1), (400, 10), (LEAST, 0)]);
        assert_eq!(mixed.bytes(true), READ_BUDGET);
    }
}
