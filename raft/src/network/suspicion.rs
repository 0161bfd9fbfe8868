//! Whether this member suspects that its leader cannot serve.
//!
//! The leader probe writes the suspicion. The peer service reports it to other members and enforces it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tonic::Status;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::member::MemberId;

/// Response metadata that names the suspected leader.
const SUSPECT: &str = "kontiki-suspect";

/// A leader that fails this member's probes.
#[derive(Clone, Copy)]
pub(crate) struct Suspect {
    pub(crate) leader: MemberId,
    /// Whether a quorum suspects the same leader.
    pub(crate) is_confirmed: bool,
}

/// The current suspect, if any. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Suspicion(Arc<Shared>);

#[derive(Default)]
struct Shared {
    suspect: Mutex<Option<Suspect>>,
    has_rejected: AtomicBool,
    /// Each incoming snapshot holds a clone.
    snapshots: Arc<()>,
}

impl Suspicion {
    /// Sets the suspect and returns the previous one.
    pub(crate) fn replace(&self, suspect: Option<Suspect>) -> Option<Suspect> {
        std::mem::replace(&mut self.0.suspect.lock(), suspect)
    }

    /// Fails if `from` is a confirmed suspect, whose appends and vote requests must be rejected.
    pub(super) fn check(&self, from: MemberId) -> Result<(), Status> {
        match self.0.suspect.lock().is_some_and(|suspect| suspect.is_confirmed && suspect.leader == from) {
            true => {
                self.0.has_rejected.store(true, Ordering::Relaxed);
                Err(Status::unavailable("a quorum cannot reach the sender"))
            }
            false => Ok(()),
        }
    }

    /// Whether a message was rejected since the last call. A crashed leader sends none.
    pub(crate) fn take_rejected(&self) -> bool {
        self.0.has_rejected.swap(false, Ordering::Relaxed)
    }

    /// Records an incoming snapshot until the result is dropped.
    pub(super) fn track_snapshot(&self) -> Arc<()> {
        Arc::clone(&self.0.snapshots)
    }

    /// Whether this member is receiving or installing a snapshot.
    pub(crate) fn is_installing_snapshot(&self) -> bool {
        Arc::strong_count(&self.0.snapshots) > 1
    }

    /// Names the suspect in a response.
    pub(super) fn attach(&self, response: &mut MetadataMap) {
        if let Some(suspect) = *self.0.suspect.lock() {
            response.insert(SUSPECT, MetadataValue::from(suspect.leader.0));
        }
    }
}

/// Returns the suspect that a peer's response names.
pub(super) fn reported_suspect(response: &MetadataMap) -> Option<MemberId> {
    super::identity::number(response, SUSPECT).ok().map(MemberId)
}
