//! The write path: a command is proposed to Raft and completes once a quorum has logged it and this member
//! has applied it (invariant S2).

use std::pin::pin;

use raft::Urgency;
use store_client::{Error, Outage, Revision};

use super::Handle;
use super::auth_retry::retry_if_auth_changes;
use crate::auth::Caller;
use crate::limits::RECORD_BYTES_MAX;
use crate::machine::{command::Command, response::Response};
use crate::metrics::request_context::{Stage, timed};

/// etcd's error message for a proposal that timed out with no current leader.
pub(crate) const LEADER_LOST: &str = "request timed out, possibly due to connection lost";

/// etcd's error message for a proposal that timed out during a leader change.
pub(crate) const LEADER_CHANGED: &str = "request timed out, possibly due to previous leader failure";

impl Handle {
    /// Proposes a command and returns its response.
    pub(crate) async fn propose(&self, command: &Command) -> Result<Response, Error> {
        self.propose_with(command, Urgency::Immediate).await
    }

    pub(super) async fn propose_with(&self, command: &Command, urgency: Urgency) -> Result<Response, Error> {
        let outcome = match self.caller() {
            Caller::Trusted | Caller::Anonymous => self.propose_once(command, urgency).await,
            // Box this large future, so that proposals from trusted and anonymous callers do not pay for its
            // size.
            Caller::User(_) => Box::pin(self.propose_as_user(command, urgency)).await,
        };
        outcome.map(|(response, _)| response)
    }

    async fn propose_as_user(&self, command: &Command, urgency: Urgency) -> Result<(Response, u64), Error> {
        retry_if_auth_changes!(self, |member| member.propose_once(command, urgency).await)
    }

    /// Proposes a command without retrying. Returns its response and log index.
    pub(super) async fn propose_once(
        &self,
        command: &Command,
        urgency: Urgency,
    ) -> Result<(Response, u64), Error> {
        self.check_running()?;
        if command.changes_data() && self.maintenance().is_cluster_corrupt() {
            self.maintenance().refresh_alarms().await;
            if self.maintenance().is_cluster_corrupt() {
                return Err(Error::Corrupt);
            }
        }
        let bytes = command.encode_for(self.caller()).map_err(|error| Error::TooLarge(error.to_string()))?;
        if bytes.len() > RECORD_BYTES_MAX {
            return Err(Error::TooLarge(format!("command exceeds {RECORD_BYTES_MAX} bytes")));
        }
        #[cfg(test)]
        self.shared.faults.write(self, command, &bytes).await?;
        let before = self.leadership_now().leader;
        let proposing = pin!(self.shared.raft.propose_with(bytes, urgency));
        let proposed = timed(Stage::Propose, proposing).await.map_err(|error| {
            if matches!(error, raft::Error::NoSpace) {
                self.shared.disk_space.check_soon();
            }
            match (&error, self.leadership_now().leader) {
                (raft::Error::Unknown { .. }, None) => Error::Timeout(LEADER_LOST.to_owned()),
                (raft::Error::Unknown { .. }, now) if now != before => {
                    Error::Timeout(LEADER_CHANGED.to_owned())
                }
                _ => raft_error(error),
            }
        })?;
        match Response::decode(&proposed.response) {
            Ok(Response::Refused(refusal)) => Err(refusal),
            Ok(response) => Ok((response, proposed.index.0)),
            Err(error) => Err(Error::Internal(error.to_string())),
        }
    }

    /// Proposes a command whose response is only a revision.
    pub(super) async fn propose_for_revision(&self, command: &Command) -> Result<Revision, Error> {
        match self.propose(command).await? {
            Response::Done(revision) => Ok(revision),
            other => Err(unexpected(&other)),
        }
    }
}

/// Creates the error for a response that does not match its command.
pub(super) fn unexpected(response: &Response) -> Error {
    Error::Internal(format!("unexpected response: {response:?}"))
}

/// Converts a Raft error to a client error.
pub(crate) fn raft_error(error: raft::Error) -> Error {
    let text = error.to_string();
    match error {
        raft::Error::Unknown { .. } | raft::Error::ReadNotConfirmed { .. } => Error::Timeout(text),
        // Clients do not distinguish an unknown leader from an unreachable one.
        raft::Error::NotSent { .. } | raft::Error::NoLeader => Error::Outage(Outage::NoLeader),
        raft::Error::Overloaded { .. } => Error::Outage(Outage::Busy),
        raft::Error::Stopped => Error::Outage(Outage::Stopped),
        raft::Error::NoSpace => Error::NoSpace(text),
        raft::Error::TooLarge { .. } => Error::TooLarge(text),
        raft::Error::Membership(_) | raft::Error::Unhealthy => Error::Invalid(text),
        raft::Error::Storage { .. }
        | raft::Error::Damaged { .. }
        | raft::Error::ForeignCluster { .. }
        | raft::Error::AlreadyInitialized
        | raft::Error::Options { .. }
        | raft::Error::Directory { .. }
        | raft::Error::Tls { .. } => Error::Internal(text),
    }
}
