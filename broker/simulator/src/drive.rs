//! The steps of the simulation: which are possible, and how they perform socket I/O, event loop
//! iterations and messages between cores.

use std::io::IoSlice;
use std::sync::Arc;
use vela_engine::{ConnectionOutput as _, PerCoreBrokerEngine as _};

use bytes::{Buf, Bytes, BytesMut};
use vela_codec::{Accounting, decode_command};
use vela_engine::{ConnId, CoreId, SocketReadMode};

use vela_test_support::memory::WalBackgroundJobKind;

use super::{IncomingFrame, InjectedEngineFault, SimulatedConnectionHandle, SimulationStep, World};

/// A connection that a rate limit has paused is still read until this many bytes of frames are
/// queued, as in the real runtime.
const READ_AHEAD: usize = 64 * 1024;

impl World {
    /// Returns all steps that could happen next.
    pub fn steps(&mut self) -> Vec<SimulationStep> {
        let mut steps = Vec::new();
        for (index, conn) in self.conns.iter_mut().enumerate() {
            if !conn.open {
                continue;
            }
            let engine = &mut self.cores[usize::from(conn.core)].engine;
            if conn.close_asked {
                steps.push(SimulationStep::Close(SimulatedConnectionHandle(index)));
                continue;
            }
            if !conn.frames.is_empty() && !conn.left_over && engine.wants_frames(conn.id) {
                steps.push(SimulationStep::Frames(SimulatedConnectionHandle(index)));
            } else if !conn.to_broker.is_empty() && !conn.asleep {
                let queued = conn.frames.iter().map(vela_codec::Frame::len);
                let read = match engine.read_rule(conn.id) {
                    SocketReadMode::Read => conn.frames.is_empty() && engine.wants_frames(conn.id),
                    SocketReadMode::Ahead => queued.sum::<usize>() < READ_AHEAD,
                    SocketReadMode::Stop => false,
                };
                if read {
                    steps.push(SimulationStep::Read(SimulatedConnectionHandle(index)));
                } else {
                    conn.asleep = true;
                }
            }
            if conn.dirty && !conn.stuck {
                steps.push(SimulationStep::Output(SimulatedConnectionHandle(index)));
            }
        }
        let cores = self.config.cores;
        for core in 0..cores {
            let state = &self.cores[usize::from(core)];
            if state.awake || state.engine.next_wakeup() == Some(0) {
                steps.push(SimulationStep::Turn(core));
            }
            if self.metadata.has_changes_for(core) {
                steps.push(SimulationStep::Notice(core));
            }
            for to in 0..cores {
                if !self.mail[usize::from(core * cores + to)].is_empty() {
                    steps.push(SimulationStep::Mail(core, to));
                }
            }
        }
        self.storage_steps(&mut steps);
        steps
    }

    /// Performs one step. `size` limits the bytes that a read or an output step moves.
    pub fn apply(&mut self, step: SimulationStep, size: usize) {
        self.step_count += 1;
        match step {
            SimulationStep::Read(peer) => self.read(peer, size),
            SimulationStep::Frames(peer) => self.hand_frames(peer),
            SimulationStep::Turn(core) => self.turn(core),
            SimulationStep::Mail(from, to) => self.deliver(from, to),
            SimulationStep::Output(peer) => self.write_out(peer, size),
            SimulationStep::Close(peer) => {
                self.write_out(peer, size);
                self.hang_up(peer);
            }
            SimulationStep::Write(shard) => self.complete_write(shard, 0),
            SimulationStep::WriteYounger(shard) => self.complete_write(shard, 1),
            SimulationStep::ReadBack(shard) => self.complete_read(shard),
            SimulationStep::Sort(shard) => self.step_job(shard, WalBackgroundJobKind::Sort),
            SimulationStep::Merge(shard) => self.step_job(shard, WalBackgroundJobKind::Merge),
            SimulationStep::Checkpoint(shard) => self.complete_checkpoint(shard),
            SimulationStep::Arrive(shard) => self.arrive(shard),
            SimulationStep::Metadata => self.answer_metadata(),
            SimulationStep::Notice(core) => self.deliver_changes(core, 1),
        }
        // Move connections only after socket reads and log writes. A move triggers neither kind of
        // step, so the simulation still becomes idle.
        if matches!(step, SimulationStep::Read(_) | SimulationStep::Write(_)) {
            self.move_at_random();
        }
    }

    /// Performs steps until none is left.
    pub fn run_until_idle(&mut self) {
        for _ in 0..1_000_000 {
            let steps = self.steps();
            if steps.is_empty() && !self.outwait_write_interval() {
                return;
            }
            for step in steps {
                if self.is_possible(step) {
                    self.apply(step, usize::MAX);
                }
            }
        }
        panic!("the world does not come to rest");
    }

    /// Lets time pass if a block may be waiting for the interval of [`SimulatedBrokerConfig::write_pace`](crate::SimulatedBrokerConfig::write_pace).
    fn outwait_write_interval(&mut self) -> bool {
        let interval = self.config.write_pace.1;
        // Include the current time, because another timer that is due now hides the timer of the
        // log block that is waiting to be written.
        let soon = self.now.ms..=self.now.ms + interval;
        let writing = self.cores.iter().filter(|it| !it.engine.is_quiet());
        let wakeups = writing.filter_map(|it| it.engine.next_wakeup());
        let due = wakeups.filter(|at| interval > 0 && soon.contains(at)).min();
        due.map(|at| self.advance(at - self.now.ms)).is_some()
    }

    /// Whether a listed step is still possible after the steps before it.
    fn is_possible(&mut self, step: SimulationStep) -> bool {
        match step {
            SimulationStep::Read(peer)
            | SimulationStep::Frames(peer)
            | SimulationStep::Output(peer)
            | SimulationStep::Close(peer) => self.conns[peer.0].open,
            // Complete writes oldest first: a test that does not choose the steps expects the
            // normal order.
            SimulationStep::WriteYounger(_) => false,
            _ => true,
        }
    }

    fn read(&mut self, peer: SimulatedConnectionHandle, size: usize) {
        let accounting: Arc<dyn Accounting> = self.retained.clone();
        let conn = &mut self.conns[peer.0];
        let cumulation = &mut self.cores[usize::from(conn.core)].cumulation;
        if let Some(space) = conn.decoder.space() {
            let n = space.len().min(conn.to_broker.len()).min(size.max(1));
            space[..n].copy_from_slice(&conn.to_broker[..n]);
            conn.decoder.advance(n);
            conn.to_broker.advance(n);
        } else {
            let space = cumulation.space();
            let n = space.len().min(conn.to_broker.len()).min(size.max(1));
            space[..n].copy_from_slice(&conn.to_broker[..n]);
            let received = cumulation.read(n);
            conn.to_broker.advance(n);
            conn.decoder.push(received);
        }
        let mut failed = false;
        loop {
            match conn.decoder.next_frame() {
                Ok(Some(frame)) => {
                    conn.rules.sent(&frame);
                    conn.frames.push_back(frame);
                }
                Ok(None) => break,
                Err(_) => {
                    failed = true;
                    break;
                }
            }
        }
        conn.decoder.settle(Some(&accounting));
        self.hand_frames(peer);
        if failed && self.conns[peer.0].open {
            self.hang_up(peer);
        }
    }

    /// Hands a connection's decoded frames to the engine for as long as it accepts them. The
    /// remaining frames are copied if they keep a much larger receive buffer alive.
    fn hand_frames(&mut self, peer: SimulatedConnectionHandle) {
        let accounting: Arc<dyn Accounting> = self.retained.clone();
        let now = self.now;
        let conn = &mut self.conns[peer.0];
        let core = &mut self.cores[usize::from(conn.core)];
        while core.engine.wants_frames(conn.id)
            && let Some(frame) = conn.frames.pop_front()
        {
            self.chances += 1;
            if self.config.fault == InjectedEngineFault::LeakRoot && self.chances.is_multiple_of(64)
            {
                self.struck += 1;
                self.leaked.push(frame.clone());
            }
            core.engine.frame(conn.id, frame, now);
            core.awake = true;
        }
        while let Some(at) = core.engine.passing(conn.id, &conn.frames)
            && let Some(frame) = conn.frames.remove(at)
        {
            core.engine.frame(conn.id, frame, now);
            core.awake = true;
        }
        if core.awake {
            core.engine.end_of_read(now);
        }
        conn.left_over = !conn.frames.is_empty();
        for frame in &mut conn.frames {
            if frame.pins_much() {
                *frame = frame.compact(Some(accounting.clone()));
            }
        }
    }

    fn deliver(&mut self, from: CoreId, to: CoreId) {
        let now = self.now;
        if let Some(batch) = self.mail[usize::from(from * self.config.cores + to)].pop_front() {
            let core = &mut self.cores[usize::from(to)];
            core.engine.mail(from, batch, now);
            core.awake = true;
        }
    }

    fn write_out(&mut self, peer: SimulatedConnectionHandle, size: usize) {
        let now = self.now;
        let conn = &mut self.conns[peer.0];
        let engine = &mut self.cores[usize::from(conn.core)].engine;
        let mut left = size.max(1);
        while left > 0
            && let Some(out) = engine.output(conn.id)
            && !out.is_empty()
        {
            let mut slices = [IoSlice::new(&[]); 4];
            let used = out.io_slices(&mut slices);
            let mut taken = BytesMut::new();
            for slice in &slices[..used] {
                let n = slice.len().min(left);
                taken.extend_from_slice(&slice[..n]);
                left -= n;
            }
            out.consume(taken.len());
            if let Some(raw) = &mut conn.raw {
                raw.extend_from_slice(&taken);
                continue;
            }
            conn.from_broker.push(taken.freeze());
            while let Some(frame) = conn
                .from_broker
                .next_frame()
                .expect("the broker's framing is right")
            {
                if !(self.config.keeps)(&frame) {
                    continue;
                }
                let command =
                    decode_command(frame.command()).expect("the broker's commands are whole");
                conn.rules.received(&command);
                conn.received.push_back(IncomingFrame {
                    command,
                    rest: Bytes::copy_from_slice(frame.rest()),
                });
            }
            conn.from_broker.settle(None);
        }
        engine.sent(conn.id, now);
        // `sent` has cleared the flag for pending output, so set it again if output remains for the
        // next step.
        conn.dirty = engine.output(conn.id).is_some_and(|out| !out.is_empty());
        self.cores[usize::from(conn.core)].awake = true;
    }

    fn turn(&mut self, index: CoreId) {
        let mut now = self.now;
        if self.config.fault == InjectedEngineFault::EarlyDelayed {
            now.wall_ms += 2_000;
        }
        let core = &mut self.cores[usize::from(index)];
        // As in the real runtime, an event loop iteration starts with the timers that are due
        // immediately.
        if core.engine.next_wakeup() == Some(0) {
            core.engine.run_timers(self.now);
        }
        core.awake = core.engine.end_of_turn(now);
        if self.config.audits
            && let Err(error) = core.engine.audit()
        {
            panic!("the books of core {index} do not add up: {error}");
        }
        self.drive_storage(index);
        let core = &mut self.cores[usize::from(index)];
        let effects = std::mem::take(core.engine.effects());
        let cores = effects.mail.len();
        core.engine.effects().mail = (0..cores).map(|_| Vec::new()).collect();
        for (id, socket) in effects.arrived {
            self.take_over(index, id, socket);
        }
        for (id, core) in effects.traffic {
            let peer = self.peer_of(index, id);
            self.traffic
                .extend(peer.map(|peer| (SimulatedConnectionHandle(peer), core)));
        }
        for id in effects.dirty {
            if let Some(peer) = self.peer_of(index, id) {
                self.conns[peer].dirty = true;
                if self.conns[peer].stuck {
                    self.cores[usize::from(index)].engine.blocked(id, now);
                }
            }
        }
        for id in effects.resumed {
            if let Some(peer) = self.peer_of(index, id) {
                self.conns[peer].asleep = false;
                self.conns[peer].left_over = false;
            }
        }
        for id in effects.close {
            if let Some(peer) = self.peer_of(index, id) {
                self.conns[peer].close_asked = true;
            }
        }
        for (to, mut batch) in effects.mail.into_iter().enumerate() {
            self.spoil_mail(&mut batch);
            if !batch.is_empty() {
                self.mail[usize::from(index * self.config.cores) + to].push_back(batch);
            }
        }
        for step in effects.schema_steps {
            let core = &mut self.cores[usize::from(index)];
            core.engine.mail(index, vec![step.run().into()], now);
            core.awake = true;
        }
        self.authentications.extend(effects.authentications);
        if !self.verifier_paused {
            self.verify_credentials();
        }
    }

    fn peer_of(&self, core: CoreId, id: ConnId) -> Option<usize> {
        self.conns
            .iter()
            .rposition(|conn| conn.open && conn.core == core && conn.id == id)
    }
}
