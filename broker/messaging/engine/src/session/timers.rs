//! Timers of sessions. They are removed with their session, so short connections leave nothing behind.

use std::collections::BTreeSet;

use crate::context::ConnId;

/// The timers of one core's sessions, in monotonic milliseconds.
#[derive(Default)]
pub(super) struct SessionTimers {
    by_time: BTreeSet<(u64, ConnId)>,
    by_session: BTreeSet<(ConnId, u64)>,
}

impl SessionTimers {
    /// Sets a timer. The session must exist.
    pub(super) fn set(&mut self, at: u64, conn: ConnId) {
        self.by_time.insert((at, conn));
        self.by_session.insert((conn, at));
    }

    pub(super) fn first(&self) -> Option<u64> {
        self.by_time.first().map(|(at, _)| *at)
    }

    /// Removes a timer that is due, and returns its session.
    pub(super) fn pop(&mut self, now_ms: u64) -> Option<ConnId> {
        let &(at, conn) = self.by_time.first().filter(|(at, _)| *at <= now_ms)?;
        self.by_time.pop_first();
        self.by_session.remove(&(conn, at));
        Some(conn)
    }

    /// Removes the timers of a session that has ended or leaves the core, and returns them.
    pub(super) fn end(&mut self, conn: ConnId) -> Vec<u64> {
        let own = self.by_session.range((conn, 0)..=(conn, u64::MAX));
        let times: Vec<u64> = own.map(|(_, at)| *at).collect();
        for &at in &times {
            self.by_session.remove(&(conn, at));
            self.by_time.remove(&(at, conn));
        }
        times
    }

    /// Checks that the timers by time and the timers by session agree, and that every timer belongs
    /// to a live session.
    pub(super) fn audit(&self, lives: impl Fn(ConnId) -> bool) -> Result<(), String> {
        let (set, listed) = (self.by_time.len(), self.by_session.len());
        if set != listed {
            return Err(format!("{set} times are set, {listed} are listed"));
        }
        match self.by_time.iter().find(|(_, conn)| !lives(*conn)) {
            Some(of) => Err(format!("a time is set for a session that is gone: {of:?}")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_come_in_order_and_go_with_their_session() {
        let [first, other, next] =
            [(0, 7), (1, 7), (0, 8)].map(|(slot, generation)| ConnId { slot, generation });
        let mut timers = SessionTimers::default();
        for (at, conn) in [
            (30, first),
            (10, other),
            (20, first),
            (20, first),
            (20, other),
        ] {
            timers.set(at, conn);
        }
        assert_eq!((timers.first(), timers.pop(9)), (Some(10), None));
        assert_eq!(timers.pop(10), Some(other));
        assert!(timers.audit(|conn| conn == other).is_err());
        assert_eq!(timers.end(first), [20, 30]);
        assert_eq!(timers.audit(|conn| conn == other), Ok(()));
        // The next session in the slot has its own timers.
        timers.set(15, next);
        assert_eq!(
            [timers.pop(99), timers.pop(99), timers.pop(99)],
            [Some(next), Some(other), None]
        );
        assert!(timers.by_session.is_empty());
    }
}
