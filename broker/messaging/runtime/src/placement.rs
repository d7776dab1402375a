//! Decides which core should serve a connection.
//!
//! A connection is cheapest on the core that owns its topics. But a core's capacity is limited, and
//! moving a connection to another core offloads its reads, checksums and sends. So a connection
//! moves to its topics' core unless that core is busy, and a saturated core hands connections to an
//! idle core.

use super::contract::CoreId;

/// The minimum period over which core loads are measured, in microseconds.
const PERIOD_US: u64 = 100_000;
/// Maximum number of connections that a core moves to their topics' cores per period, so that loads
/// are measured again before more move.
const MOVES_PER_PERIOD: u32 = 16;
/// A core's load is the percentage of time that it spends working. From a load of `BUSY` on, a core
/// accepts connections only from cores whose load is at most `ABOUT` points lower.
const BUSY: u64 = 70;
const ABOUT: u64 = 10;
/// From this load (in percent) on, a core hands one connection per period to a core whose load is
/// at most `IDLE`.
const SATURATED: u64 = 95;
const IDLE: u64 = 50;

/// One core's view of the loads of all cores.
#[derive(Debug)]
pub(super) struct ConnectionToCoreBalancer {
    here: CoreId,
    /// The start time of the load measurement period, and each core's total working time at that
    /// point, in microseconds.
    since_us: u64,
    worked_us: Vec<u64>,
    /// Each core's load in the last period, in percent.
    loads: Vec<u64>,
    moves_left: u32,
}

impl ConnectionToCoreBalancer {
    pub(super) fn new(here: CoreId, cores: CoreId, us: u64) -> Self {
        Self {
            here,
            since_us: us,
            worked_us: vec![0; cores.into()],
            loads: vec![0; cores.into()],
            moves_left: 0,
        }
    }

    /// Updates the loads and starts a new period if the current period is over. `worked_us` returns
    /// a core's total working time since startup.
    pub(super) fn measure(&mut self, us: u64, worked_us: impl Fn(CoreId) -> u64) {
        let period_us = us.saturating_sub(self.since_us);
        if period_us < PERIOD_US {
            return;
        }
        for ((core, load), before) in (0..).zip(&mut self.loads).zip(&mut self.worked_us) {
            let worked = worked_us(core);
            *load = worked.saturating_sub(std::mem::replace(before, worked)) * 100 / period_us;
        }
        (self.since_us, self.moves_left) = (us, MOVES_PER_PERIOD);
    }

    /// Returns the core to which a connection should move, if any, given that its traffic goes
    /// mostly to core `topics`.
    pub(super) fn choose(&self, topics: CoreId) -> Option<CoreId> {
        let load = |core: CoreId| self.loads.get(usize::from(core)).copied();
        let own = load(self.here).filter(|_| self.moves_left > 0)?;
        if topics != self.here {
            let theirs = load(topics)?;
            return (theirs < BUSY || theirs <= own + ABOUT).then_some(topics);
        }
        let (idlest, least) = (0..).zip(&self.loads).min_by_key(|(_, load)| **load)?;
        (own >= SATURATED && *least <= IDLE).then_some(idlest)
    }

    /// Records that a connection has moved to the core that [`Self::choose`] returned for `topics`.
    pub(super) fn moved(&mut self, topics: CoreId) {
        self.moves_left = match topics == self.here {
            true => 0,
            false => self.moves_left.saturating_sub(1),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns core 0's placement state after one period with these loads.
    fn with_loads(loads: &[u64]) -> ConnectionToCoreBalancer {
        let mut placement = ConnectionToCoreBalancer::new(0, loads.len() as CoreId, 0);
        let load = |core| loads.get(usize::from(core)).copied().unwrap_or(0);
        placement.measure(PERIOD_US, |core| load(core) * PERIOD_US / 100);
        placement
    }

    #[test]
    fn a_connection_follows_its_topics_unless_their_core_is_much_busier() {
        assert_eq!(with_loads(&[5, 69]).choose(1), Some(1));
        assert_eq!(with_loads(&[5, 70]).choose(1), None);
        assert_eq!(with_loads(&[90, 100]).choose(1), Some(1));
        assert_eq!(with_loads(&[89, 100]).choose(1), None);
    }

    #[test]
    fn a_saturated_core_hands_one_connection_a_period_to_the_idlest() {
        assert_eq!(with_loads(&[94, 0]).choose(0), None);
        assert_eq!(with_loads(&[100, 51]).choose(0), None);
        let mut placement = with_loads(&[95, 50, 20, 40]);
        assert_eq!(placement.choose(0), Some(2));
        placement.moved(0);
        assert_eq!(placement.choose(0), None);
    }

    #[test]
    fn loads_are_measured_again_before_more_connections_go() {
        let mut placement = with_loads(&[0, 0]);
        for _ in 0..MOVES_PER_PERIOD {
            assert_eq!(placement.choose(1), Some(1));
            placement.moved(1);
        }
        placement.measure(2 * PERIOD_US - 1, |_| 0);
        assert_eq!(placement.choose(1), None);
        placement.measure(2 * PERIOD_US, |core| u64::from(core) * PERIOD_US);
        assert_eq!(placement.choose(1), None, "core 1 has become saturated");
        placement.measure(3 * PERIOD_US, |core| u64::from(core) * PERIOD_US);
        assert_eq!(placement.choose(1), Some(1));
    }
}
