//! Images of the whole state, which one member makes and another one takes over when it is too far behind for the log.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use raft::StateMachineError;
use tokio::time::Instant;

use super::apply::ApplyError;
use super::{Machine, check_level, token_renewals};
use crate::mvcc::{alarms, meta};
use crate::{auth, lease};

impl Machine {
    /// Writes an image of the state into a directory; returns the Raft position that it has. See
    /// [`StateMachine::checkpoint`](raft::StateMachine::checkpoint).
    pub(super) fn write_image(&self, into: &Path) -> Result<Option<Bytes>, StateMachineError> {
        match self.storage.engine().checkpoint(into, &meta::position_key()) {
            Err(error) if error.is_full() => Err(StateMachineError::NoSpace),
            made => Ok(made.map_err(ApplyError::from)?),
        }
    }

    /// Replaces the state by an image. See [`StateMachine::restore`](raft::StateMachine::restore).
    ///
    /// Readers, watches and deadlines change over in the order below, so that nobody sees keys of the new state with
    /// users, or compacted revisions, of the old one.
    pub(super) fn replace_by_image(&self, image: &Path) -> Result<(), ApplyError> {
        let replacement = self.storage.begin_replacement();
        self.auth.begin();
        let (revisions, floors) = replacement.replace_content(image)?;
        self.gc.reset();
        self.applying.lock().reset();
        let reader = self.storage.reader();
        let level = check_level(meta::read_level(reader.as_ref())?, self.known_level)?;
        let leases = lease::read_all(reader.as_ref())?;
        let auth = auth::record::read_all(reader.as_ref())?;
        let alarms = alarms::read_all(reader.as_ref())?;
        assert!(
            revisions.current >= self.revisions().current,
            "S1: an image is never older than the state that it replaces"
        );
        self.set_level(level);
        self.set_alarms(alarms);
        // Before readers see the new revisions: a watch without a start revision must not seem to ask for one that is
        // compacted.
        self.hub.skip_to(revisions.current);
        if auth.enabled {
            self.auth.close();
        }
        replacement.set_revisions(revisions, floors);
        self.lease_deadlines.replace(leases, Instant::now());
        self.token_deadlines.replace(token_renewals(&auth), Instant::now());
        self.auth.put(Arc::new(auth));
        replacement.end();
        self.gc.notify();
        Ok(())
    }
}
