//! Every RPC and HTTP endpoint, and the outcomes that each state of a member allows.

use Needs::{Local, LocalVoter, Login, Nothing, Quorum};
use State::{CatchingUp, Current, Empty, Learner, Partitioned, Removed, Restarted, Stopping};
use Who::{Anyone, Privileged, User};

/// The state of the member that is called. Authentication is enabled in its cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum State {
    /// A voter with a quorum. Shows that the other states refuse valid requests.
    Current,
    /// Added to the cluster, but has received nothing.
    Empty,
    /// Has its data, but has reached no peer since it started.
    Restarted,
    /// Follows the leader, but has not applied the writes that it missed while it was down.
    CatchingUp,
    /// Was ready, and then lost its peers.
    Partitioned,
    /// Has just been removed. Stops by itself a few seconds later.
    Removed,
    Learner,
    Stopping,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Caller {
    Anonymous,
    Root,
    /// Root, with etcd's `WithRequireLeader`.
    RootNeedingLeader,
    /// A user who has lost the root role, which only a current member or learner knows.
    Demoted,
}

/// The state that a call needs.
#[derive(Clone, Copy, PartialEq)]
pub enum Needs {
    Nothing,
    /// The data of a member that has been ready.
    Local,
    LocalVoter,
    /// A quorum, on a voter or learner.
    Login,
    /// A quorum, on a voter.
    Quorum,
}

/// The callers that may make a call.
#[derive(Clone, Copy, PartialEq)]
pub enum Who {
    Anyone,
    User,
    /// Root, or a user with permission for the keys.
    Privileged,
}

/// A method, its request as JSON, and the outcome if it is served.
pub struct Rpc(pub &'static str, pub &'static str, pub Needs, pub Who, pub &'static str);

pub const OK: &str = "code = Ok";
pub const UNAVAILABLE: &str = "code = Unavailable";
const NO_LEADER: &str = "code = Unavailable desc = etcdserver: no leader";
const TIMED_OUT: &str = "code = Unavailable desc = etcdserver: request timed out";
const NOT_READY: &str = "code = Unavailable desc = etcdserver: the member has not caught up";
const STOPPED: &str = "code = Unavailable desc = etcdserver: server stopped";
const LEARNER: &str = "code = FailedPrecondition desc = etcdserver: rpc not supported for learner";
const ANONYMOUS: &str = "code = InvalidArgument desc = etcdserver: user name is empty";
const DENIED: &str = "code = PermissionDenied desc = etcdserver: permission denied";

const NO_LEASE: &str = "requested lease not found";
const NO_MEMBER: &str = "member not found";
const NO_ROLE: &str = "role name not found";
const NO_USER: &str = "user name not found";

// `b2xk` is the existing key `old`, and `bmV3` is `new`.
const OLD: &str = r#"{"key":"b2xk"}"#;
const OLD_LOCAL: &str = r#"{"key":"b2xk","serializable":true}"#;
const NEW: &str = r#"{"key":"bmV3"}"#;
const READ_LOCAL: &str = r#"{"success":[{"request_range":{"key":"b2xk","serializable":true}}]}"#;
const UNKNOWN_ID: &str = r#"{"ID":404}"#;
const ELECTION: &str = r#"{"name":"b2xk"}"#;
const CANDIDATE: &str = r#"{"name":"bmV3","lease":404}"#;
const LEADER: &str = r#"{"leader":{"key":"bmV3","rev":1000000}}"#;

/// The calls run concurrently and may be repeated, so those that would affect others name a missing object.
pub const RPCS: &[Rpc] = &[
    Rpc("KV/Range", OLD, Quorum, Privileged, OK),
    Rpc("KV/Range", OLD_LOCAL, Local, Privileged, OK),
    Rpc("KV/RangeStream", OLD, Quorum, Privileged, OK),
    Rpc("KV/RangeStream", OLD_LOCAL, Local, Privileged, OK),
    Rpc("KV/Put", NEW, Quorum, Privileged, OK),
    Rpc("KV/DeleteRange", NEW, Quorum, Privileged, OK),
    Rpc("KV/Txn", r#"{"success":[{"request_put":{"key":"bmV3"}}]}"#, Quorum, Privileged, OK),
    Rpc("KV/Txn", r#"{"success":[{"request_range":{"key":"b2xk"}}]}"#, Quorum, Privileged, OK),
    Rpc("KV/Txn", READ_LOCAL, LocalVoter, Privileged, OK),
    Rpc("KV/Compact", r#"{"revision":1000000}"#, Quorum, Privileged, "is a future revision"),
    Rpc("Watch/Watch", r#"{"create_request":{"key":"b2xk"}}"#, LocalVoter, Privileged, OK),
    Rpc("Lease/LeaseGrant", r#"{"TTL":600}"#, Quorum, User, OK),
    Rpc("Lease/LeaseRevoke", UNKNOWN_ID, Quorum, User, NO_LEASE),
    Rpc("Lease/LeaseKeepAlive", UNKNOWN_ID, Quorum, User, OK),
    Rpc("Lease/LeaseTimeToLive", UNKNOWN_ID, Quorum, User, OK),
    Rpc("Lease/LeaseLeases", "{}", Quorum, User, OK),
    Rpc("Cluster/MemberAdd", r#"{"peerURLs":["x"]}"#, Quorum, Privileged, "member URLs are invalid"),
    Rpc("Cluster/MemberRemove", UNKNOWN_ID, Quorum, Privileged, NO_MEMBER),
    Rpc("Cluster/MemberUpdate", r#"{"ID":404,"peerURLs":["http://x:1"]}"#, Quorum, Privileged, NO_MEMBER),
    Rpc("Cluster/MemberPromote", UNKNOWN_ID, Quorum, Privileged, NO_MEMBER),
    Rpc("Cluster/MemberList", r#"{"linearizable":true}"#, Quorum, User, OK),
    Rpc("Cluster/MemberList", "{}", LocalVoter, User, OK),
    Rpc("Maintenance/Alarm", "{}", LocalVoter, User, OK),
    Rpc("Maintenance/Alarm", r#"{"action":"DEACTIVATE","alarm":"NOSPACE"}"#, Quorum, Privileged, OK),
    Rpc("Maintenance/Status", "{}", Nothing, User, OK),
    Rpc("Maintenance/Defragment", "{}", LocalVoter, Privileged, OK),
    Rpc("Maintenance/Hash", "{}", LocalVoter, Privileged, OK),
    Rpc("Maintenance/HashKV", "{}", LocalVoter, Privileged, OK),
    Rpc("Maintenance/Snapshot", "{}", Local, Privileged, OK),
    Rpc("Maintenance/MoveLeader", r#"{"targetID":404}"#, Quorum, Privileged, "bad leader transferee"),
    Rpc("Maintenance/Downgrade", r#"{"action":"CANCEL"}"#, Quorum, Privileged, OK),
    Rpc("Auth/AuthEnable", "{}", Quorum, Privileged, OK),
    Rpc("Auth/AuthDisable", "{}", Quorum, Privileged, OK),
    Rpc("Auth/AuthStatus", "{}", Quorum, Privileged, OK),
    Rpc("Auth/Authenticate", r#"{"name":"root","password":"root"}"#, Login, Anyone, OK),
    Rpc("Auth/UserAdd", r#"{"name":"root"}"#, Quorum, Privileged, "user name already exists"),
    Rpc("Auth/UserGet", r#"{"name":"root"}"#, Quorum, Privileged, OK),
    Rpc("Auth/UserList", "{}", Quorum, Privileged, OK),
    Rpc("Auth/UserDelete", r#"{"name":"x"}"#, Quorum, Privileged, NO_USER),
    Rpc("Auth/UserChangePassword", r#"{"name":"x"}"#, Quorum, Privileged, NO_USER),
    Rpc("Auth/UserGrantRole", r#"{"user":"x","role":"root"}"#, Quorum, Privileged, NO_USER),
    Rpc("Auth/UserRevokeRole", r#"{"name":"x","role":"root"}"#, Quorum, Privileged, NO_USER),
    Rpc("Auth/RoleAdd", r#"{"name":"ann"}"#, Quorum, Privileged, "role name already exists"),
    Rpc("Auth/RoleGet", r#"{"role":"x"}"#, Quorum, Privileged, NO_ROLE),
    Rpc("Auth/RoleList", "{}", Quorum, Privileged, OK),
    Rpc("Auth/RoleDelete", r#"{"role":"x"}"#, Quorum, Privileged, NO_ROLE),
    Rpc("Auth/RoleGrantPermission", r#"{"name":"x","perm":{"key":"b2xk"}}"#, Quorum, Privileged, NO_ROLE),
    Rpc("Auth/RoleRevokePermission", r#"{"role":"x","key":"b2xk"}"#, Quorum, Privileged, NO_ROLE),
    Rpc("Lock/Lock", CANDIDATE, Quorum, Privileged, NO_LEASE),
    Rpc("Lock/Unlock", NEW, Quorum, Privileged, OK),
    Rpc("Election/Campaign", CANDIDATE, Quorum, Privileged, NO_LEASE),
    Rpc("Election/Proclaim", LEADER, Quorum, Privileged, "election: not leader"),
    Rpc("Election/Leader", ELECTION, Quorum, Privileged, OK),
    Rpc("Election/Observe", ELECTION, Quorum, Privileged, OK),
    Rpc("Election/Resign", LEADER, Quorum, Privileged, OK),
    Rpc("History/RevisionAt", r#"{"unix_ms":9000000000000}"#, Quorum, User, OK),
    Rpc("History/Range", r#"{"range":{"key":"b2xk","serializable":true}}"#, Quorum, Privileged, OK),
    Rpc("History/Diff", OLD, Quorum, Privileged, OK),
    Rpc("History/Undelete", OLD, Quorum, Privileged, "nothing to restore"),
    Rpc("Health/Check", "{}", LocalVoter, Anyone, OK),
    Rpc("Health/Watch", "{}", LocalVoter, Anyone, OK),
];

impl Rpc {
    /// Returns the allowed outcomes, as substrings of the status.
    pub fn allowed(&self, state: State, caller: Caller) -> Vec<&'static str> {
        let &Self(_, _, needs, who, served) = self;
        let knows_demotion = matches!(state, Current | Learner);
        let authorized = match (caller, who) {
            (Caller::Anonymous, User | Privileged) => ANONYMOUS,
            (Caller::Demoted, Privileged) if knows_demotion => DENIED,
            _ => served,
        };
        match (state, needs) {
            (Stopping, _) => vec![STOPPED],
            // For a moment after its start, a member may still report its former leader.
            (Restarted, Nothing) if caller == Caller::RootNeedingLeader => vec![NO_LEADER, served],
            (Empty | Restarted | Partitioned, _) if caller == Caller::RootNeedingLeader => vec![NO_LEADER],
            // The member has no users yet. Its status reveals no more than `/metrics`.
            (Empty, Nothing) => vec![served],
            (Empty | Restarted | CatchingUp, Local | LocalVoter | Login | Quorum) => vec![NOT_READY],
            (Learner, LocalVoter | Quorum) => vec![LEARNER],
            (Partitioned | Removed, Login | Quorum) => {
                let mut refusals = vec![NO_LEADER, TIMED_OUT];
                refusals.extend((authorized == ANONYMOUS).then_some(ANONYMOUS));
                refusals.extend((state == Removed).then_some(STOPPED));
                refusals
            }
            (Removed, Nothing | Local | LocalVoter) => vec![authorized, UNAVAILABLE],
            (Current, _)
            | (Restarted | CatchingUp, Nothing)
            | (Learner, Nothing | Local | Login)
            | (Partitioned, Nothing | Local | LocalVoter) => vec![authorized],
        }
    }
}

const RUNNING: &[State] = &[Current, Learner, Partitioned, Empty, Restarted, CatchingUp];
const ALWAYS: &[State] = &[Current, Learner, Partitioned, Empty, Restarted, CatchingUp, Removed, Stopping];
const READY: &[State] = &[Current, Learner, Partitioned];
const VOTING: &[State] = &[Current, Partitioned, Empty, Restarted, CatchingUp];
const IN_QUORUM: &[State] = &[Current, Learner];

/// A path, and the states in which it returns 200 on the client port and on the metrics port. Otherwise it
/// returns 503.
pub const PATHS: &[(&str, &[State], &[State])] = &[
    ("/version", ALWAYS, ALWAYS),
    ("/metrics", ALWAYS, ALWAYS),
    ("/livez", RUNNING, RUNNING),
    ("/livez/serializable_read", RUNNING, RUNNING),
    ("/health", IN_QUORUM, IN_QUORUM),
    ("/health?serializable=true", READY, RUNNING),
    ("/readyz", &[Current], &[Current]),
    ("/readyz?exclude=linearizable_read", &[Current, Partitioned], VOTING),
    ("/readyz/data_corruption", READY, RUNNING),
    ("/readyz/serializable_read", READY, RUNNING),
    ("/readyz/linearizable_read", IN_QUORUM, IN_QUORUM),
    ("/readyz/non_learner", &[Current, Partitioned], VOTING),
];

/// Returns the allowed HTTP statuses of a path that succeeds in the states `passing`.
pub fn statuses(state: State, passing: &[State]) -> Vec<&'static str> {
    match state {
        _ if passing.contains(&state) => vec!["200 OK"],
        Removed if passing.contains(&Partitioned) => vec!["200 OK", HTTP_UNAVAILABLE],
        _ => vec![HTTP_UNAVAILABLE],
    }
}

pub const HTTP_UNAVAILABLE: &str = "503 Service Unavailable";
