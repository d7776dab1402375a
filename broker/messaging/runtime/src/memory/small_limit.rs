//! The startup warning for an inbound memory limit that is too small.

use vela_codec::FRAME_PADDING;
use vela_limiter::Mode;

/// Returns a warning if `limit`, the memory limit in bytes for received frames, is less than
/// individual frames need. Regardless of the limit, each core accepts up to three
/// frames at a time, since such frames could otherwise never be received. That much memory may
/// therefore always be in use.
pub(crate) fn small_limit(mode: Mode, limit: i64, cores: u16, max_message: u64) -> Option<String> {
    const MIB: u64 = 1 << 20;
    let limit = u64::try_from(limit).ok().filter(|limit| *limit > 0)?;
    let frame = max_message.saturating_add(FRAME_PADDING as u64);
    let least = frame.saturating_mul(3 * u64::from(cores.max(1)));
    if limit >= least || !matches!(mode, Mode::Auto | Mode::Enabled) {
        return None;
    }
    Some(format!(
        "maxMessagePublishBufferSizeInMB is {} MiB, less than the {} MiB that single messages of up to maxMessageSize ({max_message} \
         bytes) take while they are received on {cores} cores: inbound memory can exceed the limit by that, and large messages wait \
         for each other; set it to {} or more, or lower maxMessageSize",
        limit / MIB,
        least.div_ceil(MIB),
        least.div_ceil(MIB),
    ))
}
