//! The order in which messages get the memory of a gateway pool.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::oneshot;

/// A mutex that goes to its oldest and its newest waiter alternately. So nobody starves, and a
/// newcomer does not wait for each stalled socket that came before it.
#[derive(Default)]
pub(super) struct Door(Mutex<Waiters>);

#[derive(Default)]
struct Waiters {
    by_ticket: BTreeMap<u64, oneshot::Sender<()>>,
    tickets: u64,
    is_taken: bool,
    serves_newest: bool,
}

/// A place before the [`Door`], or in it. Dropping the latter lets the next waiter in.
pub(super) struct Place<'a> {
    door: &'a Door,
    ticket: u64,
}

impl Door {
    fn waiters(&self) -> MutexGuard<'_, Waiters> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) async fn enter(&self) -> Place<'_> {
        let (place, turn) = {
            let mut waiters = self.waiters();
            waiters.tickets += 1;
            let ticket = waiters.tickets;
            let place = Place { door: self, ticket };
            if !std::mem::replace(&mut waiters.is_taken, true) {
                return place;
            }
            let (sender, turn) = oneshot::channel();
            waiters.by_ticket.insert(ticket, sender);
            (place, turn)
        };
        // The sender is dropped as the signal.
        turn.await.ok();
        place
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut waiters = self.door.waiters();
        if waiters.by_ticket.remove(&self.ticket).is_none() {
            waiters.serves_newest ^= true;
            let next = match waiters.serves_newest {
                true => waiters.by_ticket.pop_last(),
                false => waiters.by_ticket.pop_first(),
            };
            waiters.is_taken = next.is_some();
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[test]
    fn both_ends_take_turns_and_a_waiter_that_leaves_passes_its_turn_on() {
        let door = Door::default();
        let mut inside = door.enter().now_or_never().unwrap();
        let mut waiting = BTreeMap::from_iter((0..7).map(|it| (it, Box::pin(door.enter()))));
        assert!(waiting.values_mut().all(|it| it.now_or_never().is_none()));
        waiting.remove(&1);
        drop(inside);
        // The newest has the turn, but is dropped before it notices.
        waiting.remove(&6);
        for expected in [0, 5, 2, 4, 3] {
            let mut entered = (waiting.iter_mut())
                .filter_map(|(number, it)| Some((*number, it.now_or_never()?)))
                .collect::<Vec<_>>();
            assert_eq!(Vec::from_iter(entered.iter().map(|it| it.0)), [expected]);
            waiting.remove(&expected);
            inside = entered.remove(0).1;
            drop(inside);
        }
        assert!(door.enter().now_or_never().is_some());
    }
}
