//! Records every committed store change exactly once and in order, from the first server that applies it.

use std::{sync::Arc, time::Duration};

use futures::StreamExt as _;
use parking_lot::Mutex;
use store_client::{KeyRange, KeyValue, Kv, Revision, Watch, WatchMessage};

use super::{Failure, limits::SAMPLE_MS};

/// A log of committed changes. It bypasses the network, so partitions cannot hide a state from the checks.
#[derive(Clone, Default)]
pub struct Journal(Arc<Mutex<Recorded>>);

#[derive(Default)]
struct Recorded {
    revision: i64,
    /// The recorded changes, drained by the simulation driver at every step.
    changes: Vec<KeyValue>,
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
    pub fn take(&self) -> Vec<KeyValue> {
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
        let all = Watch::new(KeyRange::From(Vec::new().into()), start);
        let mut messages = match Kv::watch(store, all).await {
            Ok(messages) => messages,
            Err(why) => return why.to_string(),
        };
        while let Some(message) = messages.next().await {
            match message {
                Ok(WatchMessage::Changes { revision, changes }) => {
                    let mut recorded = self.0.lock();
                    let seen = recorded.revision;
                    let changes = changes.into_iter().map(|change| change.kv);
                    recorded.changes.extend(changes.filter(|kv| kv.mod_revision.0 > seen));
                    recorded.revision = seen.max(revision.0);
                }
                Ok(WatchMessage::Created { .. } | WatchMessage::Progress { .. }) => {}
                Err(why) => return why.to_string(),
            }
        }
        "the watch ended".to_owned()
    }
}
