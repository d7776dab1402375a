//! The thread that runs the steps of schema checks for all cores.

use super::contract::CoreId;
use super::error::StartError;
use super::post::CpuCoreMailboxes;
use super::verifier::RETRY;
use crossbeam_channel::Sender;
use std::collections::VecDeque;
use std::sync::Arc;
use vela_engine::{Engine, EngineMessage, SchemaCheckStep};
use vela_limiter::Owner;

/// A queue in which tenants take turns. No tenant's part is empty.
struct TenantQueue<T>(VecDeque<(Owner, VecDeque<T>)>);

impl<T> TenantQueue<T> {
    fn push(&mut self, tenant: Owner, item: T) {
        match self.0.iter_mut().find(|it| it.0 == tenant) {
            Some((_, items)) => items.push_back(item),
            None => self.0.push_back((tenant, VecDeque::from([item]))),
        }
    }

    fn pop(&mut self) -> Option<T> {
        let (tenant, mut items) = self.0.pop_front()?;
        let item = items.pop_front();
        if !items.is_empty() {
            self.0.push_back((tenant, items));
        }
        item
    }
}

/// A handle to the thread, which ends with the last handle. The cores' registries limit the pending
/// steps.
#[derive(Clone)]
pub(super) struct SchemaChecker(Sender<(CoreId, SchemaCheckStep)>);

impl SchemaChecker {
    pub(super) fn start(post: &Arc<CpuCoreMailboxes<EngineMessage>>) -> Result<Self, StartError> {
        let (sender, steps) = crossbeam_channel::unbounded::<(CoreId, SchemaCheckStep)>();
        let post = Arc::clone(post);
        let work = move || {
            vela_system::lower_thread_priority(vela_system::ThreadNiceness::Background);
            let mut queue = TenantQueue(VecDeque::new());
            loop {
                let first = queue.0.is_empty().then(|| steps.recv().ok()).flatten();
                for (core, step) in first.into_iter().chain(steps.try_iter()) {
                    queue.push(step.tenant, (core, step));
                }
                let Some((core, step)) = queue.pop() else {
                    return;
                };
                let mut mail = vec![step.run().into()];
                while let Err(back) = post.send(core, core, mail) {
                    mail = back;
                    std::thread::sleep(RETRY);
                }
            }
        };
        let thread = std::thread::Builder::new().name("vela-schemas".to_owned());
        thread.spawn(work).map_err(|cause| StartError::System {
            what: "cannot start the thread for schema checks",
            cause,
        })?;
        Ok(Self(sender))
    }

    /// Submits the steps that a core's engine has requested.
    #[inline]
    pub(super) fn carry_out(&self, core: CoreId, engine: &mut Engine) {
        for step in engine.effects().schema_steps.drain(..) {
            if self.0.send((core, step)).is_err() {
                vela_base::invariant::broken!("the thread for schema checks has ended");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_take_turns() {
        let mut queue = TenantQueue(VecDeque::new());
        for (tenant, item) in [("a", 1), ("a", 2), ("a", 3), ("b", 4)] {
            queue.push(Owner::tenant(tenant), item);
        }
        let order = Vec::from_iter(std::iter::from_fn(|| queue.pop()));
        assert_eq!(order, [1, 4, 2, 3]);
    }
}
