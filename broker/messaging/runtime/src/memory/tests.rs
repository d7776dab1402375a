//! Tests the warning for an inbound memory limit that is less than individual frames need.

use super::*;

#[test]
fn a_limit_below_single_frames_is_named_with_the_least_one() {
    const MIB: i64 = 1 << 20;
    let message = 5 << 20;
    let said = small_limit(Mode::Auto, 3 * MIB, 2, message).unwrap_or_default();
    for part in [
        "maxMessagePublishBufferSizeInMB is 3 MiB",
        "2 cores",
        "5242880",
        "set it to 31",
    ] {
        assert!(said.contains(part), "{said:?} does not say {part:?}");
    }
    assert_eq!(small_limit(Mode::Enabled, 31 * MIB, 2, message), None);
    assert!(small_limit(Mode::Enabled, 30 * MIB, 2, message).is_some());
    assert_eq!(small_limit(Mode::Enabled, 30 * MIB, 1, message), None);
    assert_eq!(small_limit(Mode::Auto, 0, 2, message), None, "no limit");
    assert_eq!(small_limit(Mode::Tracking, MIB, 2, message), None);
}
