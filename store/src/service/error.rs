//! The only mapping from store errors to gRPC statuses. Codes and messages match etcd's.

use store_client::remote::{NEWEST_REVISION, OLDEST_REVISION};
use store_client::{Denial, Error, Outage, Revision, validate};
use tonic::{Code, Status};

use crate::history;
use crate::member::{LEADER_CHANGED, LEADER_LOST, LockError, MembershipError, raft_error};

/// Converts an error to etcd's status for it.
pub fn status(error: Error) -> Status {
    match error {
        Error::Compacted { oldest } => with_revision(
            Status::out_of_range("etcdserver: mvcc: required revision has been compacted"),
            OLDEST_REVISION,
            oldest,
        ),
        Error::FutureRevision { newest } => with_revision(
            Status::out_of_range("etcdserver: mvcc: required revision is a future revision"),
            NEWEST_REVISION,
            newest,
        ),
        Error::LeaseNotFound => Status::not_found("etcdserver: requested lease not found"),
        Error::LeaseExists => Status::failed_precondition("etcdserver: lease already exists"),
        Error::Denied(denial) => denied(denial),
        Error::Invalid(text) => {
            let code =
                if text == validate::LEASE_TTL_TOO_LARGE { Code::OutOfRange } else { Code::InvalidArgument };
            Status::new(code, format!("etcdserver: {text}"))
        }
        Error::TooLarge(_) => request_too_large(),
        Error::Corrupt => Status::data_loss("etcdserver: corrupt cluster"),
        Error::NoSpace(_) => Status::resource_exhausted("etcdserver: mvcc: database space exceeded"),
        Error::Timeout(text) if [LEADER_LOST, LEADER_CHANGED].contains(&text.as_str()) => {
            Status::unavailable(format!("etcdserver: {text}"))
        }
        Error::Timeout(_) => Status::unavailable("etcdserver: request timed out"),
        Error::Outage(Outage::NoLeader) => no_leader(),
        Error::Outage(Outage::Busy) => Status::resource_exhausted("etcdserver: too many requests"),
        Error::Outage(Outage::Learner) => learner(),
        Error::Outage(Outage::NotReady) => not_ready(),
        Error::Outage(Outage::Stopped) => Status::unavailable("etcdserver: server stopped"),
        Error::Unavailable(text) => Status::unavailable(format!("etcdserver: {text}")),
        Error::Slow => Status::resource_exhausted("etcdserver: the watcher fell behind"),
        Error::Internal(text) => Status::internal(format!("etcdserver: {text}")),
        other => Status::internal(format!("etcdserver: {other}")),
    }
}

/// Returns the status for an auth failure or an invalid change to users or roles.
pub fn denied(denial: Denial) -> Status {
    let code = match denial {
        Denial::RootUserMissing
        | Denial::RootRoleMissing
        | Denial::UserExists
        | Denial::UserNotFound
        | Denial::RoleExists
        | Denial::RoleNotFound
        | Denial::RoleNotGranted
        | Denial::PermissionNotGranted
        | Denial::NotEnabled => Code::FailedPrecondition,
        Denial::PermissionDenied => Code::PermissionDenied,
        Denial::InvalidToken => Code::Unauthenticated,
        _ => Code::InvalidArgument,
    };
    Status::new(code, format!("etcdserver: {denial}"))
}

/// Returns the cancel reason for a watch. etcd formats auth failures as Go errors, and its clients match that
/// text to decide whether to log in again.
pub fn watch_reason(error: Error) -> String {
    let is_denial = matches!(error, Error::Denied(_));
    let status = status(error);
    if is_denial { go_error(&status) } else { status.message().to_owned() }
}

/// Formats a status like a Go gRPC error.
pub fn go_error(status: &Status) -> String {
    let code = match status.code() {
        Code::InvalidArgument => "InvalidArgument",
        Code::PermissionDenied => "PermissionDenied",
        Code::Unauthenticated => "Unauthenticated",
        _ => "FailedPrecondition",
    };
    format!("rpc error: code = {code} desc = {}", status.message())
}

/// Converts a [`history`](crate::history) error to a gRPC status.
pub fn history(error: history::Error) -> Status {
    let text = format!("kontiki: {error}");
    match error {
        history::Error::Before { .. } => Status::out_of_range(text),
        history::Error::Newer { .. } => Status::failed_precondition(text),
        history::Error::NothingDeleted { .. } => Status::not_found(text),
        history::Error::Changed { .. } => Status::aborted(text),
        history::Error::Store(error) => status(error),
    }
}

/// Attaches a revision as metadata for Kontiki's client, because etcd's protocol has no field for it.
fn with_revision(mut status: Status, name: &'static str, revision: Revision) -> Status {
    status.metadata_mut().insert(name, revision.0.into());
    status
}

/// The status for a member that has no leader.
pub fn no_leader() -> Status {
    Status::unavailable("etcdserver: no leader")
}

/// The status for a member that is not ready. etcd has none, because it accepts no connections until then.
pub fn not_ready() -> Status {
    Status::unavailable(format!("etcdserver: {}", Outage::NotReady))
}

/// The status for a request that a learner cannot serve.
pub fn learner() -> Status {
    Status::failed_precondition("etcdserver: rpc not supported for learner")
}

/// The status for an oversized request.
pub fn request_too_large() -> Status {
    Status::invalid_argument("etcdserver: request is too large")
}

/// The status for an invalid request.
pub fn invalid(text: &str) -> Status {
    Status::invalid_argument(format!("etcdserver: {text}"))
}

/// Converts a `Lock` or `Campaign` error to a gRPC status. As in etcd, errors specific to locks and elections
/// have the code `Unknown`.
pub fn lock_status(error: LockError) -> Status {
    match error {
        LockError::Lost => Status::unknown("mutex: session is expired"),
        LockError::Store(error) => status(error),
    }
}

/// Converts a `Proclaim` error to a gRPC status.
pub fn proclaim_status(error: LockError) -> Status {
    match error {
        LockError::Lost => Status::unknown("election: not leader"),
        LockError::Store(error) => status(error),
    }
}

/// The status for an election without a leader.
pub fn no_elected_leader() -> Status {
    Status::unknown("election: no leader")
}

/// The status for a proclaim or resign request without a leader key.
pub fn missing_leader_key() -> Status {
    Status::unknown("\"leader\" field must be provided")
}

/// The status for a failed membership change.
pub fn membership(error: MembershipError) -> Status {
    let text = error.to_string();
    match error {
        MembershipError::Store(error) => status(error),
        MembershipError::Raft(raft::Error::Unhealthy) => Status::unavailable("etcdserver: unhealthy cluster"),
        MembershipError::Raft(raft::Error::Membership(text)) => {
            Status::failed_precondition(format!("etcdserver: {text}"))
        }
        MembershipError::Raft(error) => status(raft_error(error)),
        MembershipError::InvalidUrl => invalid("given member URLs are invalid"),
        MembershipError::NotFound => Status::not_found(format!("etcdserver: {text}")),
        MembershipError::UrlExists | MembershipError::NotLearner => {
            Status::failed_precondition(format!("etcdserver: {text}"))
        }
        MembershipError::NotReplaceable(_) => Status::unavailable(text),
        MembershipError::UrlInUse(_) => Status::failed_precondition(text),
        MembershipError::NoMemberAt(..) => Status::not_found(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_and_messages_match_etcd() {
        let table = [
            (
                Error::Compacted { oldest: Revision(1) },
                Code::OutOfRange,
                "etcdserver: mvcc: required revision has been compacted",
            ),
            (
                Error::FutureRevision { newest: Revision(1) },
                Code::OutOfRange,
                "etcdserver: mvcc: required revision is a future revision",
            ),
            (Error::LeaseNotFound, Code::NotFound, "etcdserver: requested lease not found"),
            (Error::LeaseExists, Code::FailedPrecondition, "etcdserver: lease already exists"),
            (
                Error::Invalid(validate::DUPLICATE_KEY.into()),
                Code::InvalidArgument,
                "etcdserver: duplicate key given in txn request",
            ),
            (
                Error::Invalid(validate::EMPTY_KEY.into()),
                Code::InvalidArgument,
                "etcdserver: key is not provided",
            ),
            (
                Error::Invalid(validate::TOO_MANY_OPS.into()),
                Code::InvalidArgument,
                "etcdserver: too many operations in txn request",
            ),
            (
                Error::Invalid(validate::LEASE_TTL_TOO_LARGE.into()),
                Code::OutOfRange,
                "etcdserver: too large lease TTL",
            ),
            (Error::TooLarge("x".into()), Code::InvalidArgument, "etcdserver: request is too large"),
            (
                Error::NoSpace("x".into()),
                Code::ResourceExhausted,
                "etcdserver: mvcc: database space exceeded",
            ),
            (Error::Outage(Outage::NoLeader), Code::Unavailable, "etcdserver: no leader"),
            (Error::Timeout("x".into()), Code::Unavailable, "etcdserver: request timed out"),
            (
                Error::Timeout(LEADER_CHANGED.into()),
                Code::Unavailable,
                "etcdserver: request timed out, possibly due to previous leader failure",
            ),
            (Error::Outage(Outage::Busy), Code::ResourceExhausted, "etcdserver: too many requests"),
            (Denial::UserEmpty.into(), Code::InvalidArgument, "etcdserver: user name is empty"),
            (Denial::PermissionDenied.into(), Code::PermissionDenied, "etcdserver: permission denied"),
            (Denial::InvalidToken.into(), Code::Unauthenticated, "etcdserver: invalid auth token"),
            (Denial::OldRevision.into(), Code::InvalidArgument, "etcdserver: revision of auth store is old"),
            (
                Denial::NotEnabled.into(),
                Code::FailedPrecondition,
                "etcdserver: authentication is not enabled",
            ),
            (
                Denial::Failed.into(),
                Code::InvalidArgument,
                "etcdserver: authentication failed, invalid user ID or password",
            ),
        ];
        for (error, code, text) in table {
            let status = status(error);
            assert_eq!((status.code(), status.message()), (code, text));
        }
    }
    #[test]
    fn a_denied_watch_is_canceled_with_a_go_style_error() {
        let reason = watch_reason(Denial::InvalidToken.into());
        assert_eq!(reason, "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token");
        let compacted = watch_reason(Error::Compacted { oldest: Revision(3) });
        assert_eq!(compacted, "etcdserver: mvcc: required revision has been compacted");
    }
}
