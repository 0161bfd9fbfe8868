//! Records every committed store change exactly once and in order, from the first server that applies it.

use std::{sync::Arc, time::Duration};

use chaos::Author;
use parking_lot::Mutex;
use store_client::{KeyValue, Revision};

use super::{Failure, limits::SAMPLE_MS};

/// A log of committed changes. It bypasses the network, so partitions cannot hide a state from the checks.
#[derive(Clone, Default)]
pub struct Journal(Arc<Mutex<Recorded>>);

#[derive(Default)]
struct Recorded {
    revision: i64,
    /// The recorded changes, drained by the simulation driver at every step.
    changes: Vec<(KeyValue, Author)>,
    last_error: String,
}

impl Journal {
    /// Follows one server's store. A failed watch resumes at the first missing revision.
    pub(super) async fn record(self, store: store::Handle) {
        loop {
            let error = self.follow(&store).await;
            self.0.lock().last_error = error;
            tokio::time::sleep(Duration::from_millis(SAMPLE_MS)).await;
        }
    }

    /// Removes and returns the changes that were recorded since the last call.
    pub fn take(&self) -> Vec<(KeyValue, Author)> {
        std::mem::take(&mut self.0.lock().changes)
    }

    /// Fails unless all changes up to this revision have been recorded.
    pub fn require(&self, wanted: i64) -> Result<(), Failure> {
        let Recorded { revision, last_error, .. } = &*self.0.lock();
        if *revision >= wanted {
            return Ok(());
        }
        Err(Failure::new("observer", format!("the checks saw revision {revision} of {wanted}: {last_error}")))
    }

    /// Watches the store and returns the reason why the watch ended.
    async fn follow(&self, store: &store::Handle) -> String {
        let start = Revision(self.0.lock().revision + 1);
        let mut receive = |revision: Revision, changes: Vec<(KeyValue, Author)>| {
            let mut recorded = self.0.lock();
            let seen = recorded.revision;
            recorded.changes.extend(changes.into_iter().filter(|(kv, _)| kv.mod_revision.0 > seen));
            recorded.revision = seen.max(revision.0);
            Ok(())
        };
        let Err(failure) = chaos::store::follow(store, start, &mut receive).await;
        failure.detail
    }
}
