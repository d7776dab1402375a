//! Moves simulated client connections between cores, on a test's request or at random.

use vela_engine::{ConnId, CoreId, PerCoreBrokerEngine as _, SessionHandoffPayload};

use super::rng::Rng;
use super::{SimulatedConnectionHandle, World};

/// The placeholder id of a connection that is moving between two cores. No engine uses this id.
const IN_TRANSIT: ConnId = ConnId {
    slot: u32::MAX,
    generation: 0,
};

impl World {
    /// Begins to move a connection to another core. False if it cannot move now.
    pub fn move_connection(&mut self, peer: SimulatedConnectionHandle, to: CoreId) -> bool {
        let conn = &mut self.conns[peer.0];
        if !conn.open || conn.core == to {
            return false;
        }
        let core = &mut self.cores[usize::from(conn.core)];
        if !core.engine.may_move(conn.id) {
            return false;
        }
        core.engine.depart(conn.id, to, Box::new(peer));
        core.awake = true;
        (conn.id, conn.dirty) = (IN_TRANSIT, false);
        true
    }

    /// From now on, moves a random connection to another core after one in `one_in` socket reads
    /// and log writes.
    pub fn move_connections_at_random(&mut self, seed: u64, one_in: u64) {
        self.random_moves = Some((Rng::new(seed), one_in));
    }

    pub(super) fn move_at_random(&mut self) {
        let Some((rng, one_in)) = &mut self.random_moves else {
            return;
        };
        if !rng.one_in(*one_in) {
            return;
        }
        let open = (0..self.conns.len()).filter(|index| self.conns[*index].open);
        if let Some(index) = rng.pick(&open.collect::<Vec<_>>()) {
            let to = rng.below(self.config.cores.into()) as CoreId;
            self.move_connection(SimulatedConnectionHandle(index), to);
        }
    }

    pub(super) fn take_over(&mut self, core: CoreId, id: ConnId, socket: SessionHandoffPayload) {
        let peer = *socket.downcast::<SimulatedConnectionHandle>().unwrap();
        let conn = &mut self.conns[peer.0];
        (conn.core, conn.id) = (core, id);
        (conn.asleep, conn.left_over) = (false, false);
        self.connection_moves += 1;
        // The client has disconnected meanwhile.
        if !conn.open {
            self.hang_up(peer);
        }
    }
}
