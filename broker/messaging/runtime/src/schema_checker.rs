//! The thread that runs the steps of schema checks for all cores.

use super::contract::CoreId;
use super::error::StartError;
use super::post::CpuCoreMailboxes;
use super::verifier::RETRY;
use crossbeam_channel::Sender;
use std::sync::Arc;
use vela_engine::{Engine, EngineMessage, SchemaCheckStep};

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
            for (core, step) in steps {
                let mut mail = vec![step.run()];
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
