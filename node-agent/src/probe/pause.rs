//! Suspends the probes of pods that a volume backup has frozen.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits;

/// Pods with suspended probes, by UID. The value is the time the pod was thawed, or `None` while it is
/// frozen.
#[derive(Clone, Debug, Default)]
pub struct Pauses(Arc<Mutex<BTreeMap<String, Option<Instant>>>>);

/// A guard that suspends a pod's probes. They resume shortly after the guard is dropped.
pub(crate) struct Pause(Pauses, String);

impl Pauses {
    pub(crate) fn pause(&self, uid: &str) -> Pause {
        self.0.lock().insert(uid.to_owned(), None);
        Pause(self.clone(), uid.to_owned())
    }

    pub(super) fn contains(&self, uid: &str) -> bool {
        let mut pods = self.0.lock();
        pods.retain(|_, thawed| thawed.is_none_or(|at| at.elapsed() < limits::PROBE_PAUSE_AFTER_THAW));
        pods.contains_key(uid)
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        // `contains` also prunes expired pauses, which would otherwise accumulate on a node without probes.
        if self.0.contains(&self.1) {
            self.0.0.lock().insert(self.1.clone(), Some(Instant::now()));
        }
    }
}
