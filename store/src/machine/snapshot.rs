//! Raft snapshots of the whole state, for members that are too far behind to catch up from the log.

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
    /// Writes a checkpoint to a directory and returns its Raft position. See
    /// [`StateMachine::checkpoint`](raft::StateMachine::checkpoint).
    pub(super) fn write_image(&self, into: &Path) -> Result<Option<Bytes>, StateMachineError> {
        match self.storage.engine().checkpoint(into, &meta::position_key()) {
            Err(error) if error.is_full() => Err(StateMachineError::NoSpace),
            result => Ok(result.map_err(ApplyError::from)?),
        }
    }

    /// Replaces the state with the contents of a snapshot file. See
    /// [`StateMachine::restore`](raft::StateMachine::restore).
    ///
    /// The order of the steps ensures that no reader combines keys from the new state with users or the
    /// compacted revision from the old one.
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
        // Advance the watch hub before publishing the new revisions. Otherwise, a watch without a start
        // revision could appear to start at a compacted revision.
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
