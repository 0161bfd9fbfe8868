//! Every class of request, and the outcomes that each state of a server allows.

use Needs::{Cache, Health, Memory, Nothing, Quorum};
use State::{Current, CutOff, Recovering, Removed, Stale, Starting, Stopped, Stopping};
use Who::{Admin, Anyone, User};

/// The state of the server that is called.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum State {
    Current,
    /// Has not reached a quorum since it started.
    Starting,
    /// Partitioned, but may not have noticed yet.
    CutOff,
    /// Partitioned, and has noticed.
    Stale,
    /// Is regaining its quorum, and has missed writes. May refuse at first, but must end up current.
    Recovering,
    Removed,
    Stopping,
    Stopped,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Caller {
    Anonymous,
    /// Has a client certificate.
    Admin,
    /// Has a service account token. Its `cluster-admin` binding was deleted while the server was away.
    Revoked,
}

/// What kube-apiserver needs to answer a request.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Needs {
    Nothing,
    /// Its own state, which a stale server also serves.
    Memory,
    /// Its watch caches, which a stale server does not serve.
    Cache,
    Quorum,
    /// A quorum, and reports the lack of one with status 500.
    Health,
}

/// The callers that may send a request.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Who {
    Anyone,
    User,
    Admin,
}

/// A request line or gRPC method, its JSON body, and its status if it is served.
pub(super) struct Row(
    pub(super) &'static str,
    pub(super) &'static str,
    pub(super) Needs,
    pub(super) Who,
    pub(super) &'static str,
);

/// The outcome of a connection that was refused or broke.
pub(super) const CLOSED: &str = "closed";
pub(super) const REFUSALS: [&str; 3] = ["429", "503", "504"];
/// A review that is negative on a current server, and positive on an outdated one.
const NEGATIVE: &str = "201 false";

const OLD: &str = r#"{"metadata":{"name":"old"}}"#;
const FRESH: &str = r#"{"metadata":{"generateName":"fresh-"}}"#;
const ACCESS_REVIEW: &str = r#"{"spec":{"user":"system:serviceaccount:default:ann","resourceAttributes":{"verb":"get","resource":"secrets"}}}"#;

/// The ConfigMap `old` was written at revision `$OLD`. While the server was away, `new` was written at `$NEW`, and
/// the service account of `$TOKEN` was deleted.
pub(super) const ROWS: &[Row] = &[
    // Without a timeout, a starting server would try to verify a token for 30 s.
    Row("GET /livez?timeout=5s", "", Nothing, Anyone, "200"),
    Row("GET /version?timeout=5s", "", Nothing, Anyone, "200"),
    Row("GET /readyz?timeout=5s", "", Health, Anyone, "200"),
    Row("GET /healthz?timeout=5s", "", Health, Anyone, "200"),
    Row("GET /metrics", "", Memory, Admin, "200"),
    Row("GET /api/v1", "", Memory, User, "200"),
    Row("GET /apis", "", Memory, User, "200"),
    Row("GET /openapi/v3", "", Memory, User, "200"),
    Row("GET /apis/absent.io/v1", "", Quorum, User, "404"),
    Row("GET $MAPS/new", "", Quorum, Admin, "200"),
    Row("GET $MAPS/absent", "", Quorum, Admin, "404"),
    Row("GET $MAPS/old?resourceVersion=0", "", Cache, Admin, "200"),
    Row("GET $MAPS", "", Quorum, Admin, "200"),
    Row("GET $MAPS?limit=1", "", Quorum, Admin, "200"),
    Row("GET $MAPS?resourceVersion=0", "", Cache, Admin, "200"),
    Row("GET $MAPS?resourceVersion=$OLD&resourceVersionMatch=Exact", "", Cache, Admin, "200"),
    Row("GET $MAPS?resourceVersion=$NEW&resourceVersionMatch=Exact", "", Quorum, Admin, "200"),
    Row("GET $MAPS?resourceVersion=$NEW&resourceVersionMatch=NotOlderThan", "", Quorum, Admin, "200"),
    Row("GET /api/v1/secrets?resourceVersion=0", "", Quorum, Admin, "200"),
    Row("GET $MAPS?watch=1", "", Quorum, Admin, "200"),
    Row("GET $MAPS?watch=1&resourceVersion=0", "", Cache, Admin, "200"),
    Row("GET /kontiki/v1/at/$NEW$MAPS/new", "", Quorum, Admin, "200"),
    Row("POST $MAPS", FRESH, Quorum, Admin, "201"),
    Row("POST $MAPS", OLD, Quorum, Admin, "409"),
    // These two change nothing, which only a quorum can confirm.
    Row("PUT $MAPS/old", OLD, Quorum, Admin, "200"),
    Row("PATCH $MAPS/old", "{}", Quorum, Admin, "200"),
    Row("DELETE $MAPS/absent", "", Quorum, Admin, "404"),
    Row("DELETE $MAPS?labelSelector=absent", "", Quorum, Admin, "200"),
    Row("POST /api/v1/namespaces/default/serviceaccounts/ann/token", r#"{"spec":{}}"#, Quorum, Admin, "201"),
    Row(
        "POST /apis/authentication.k8s.io/v1/tokenreviews",
        r#"{"spec":{"token":"$TOKEN"}}"#,
        Cache,
        Admin,
        NEGATIVE,
    ),
    Row("POST /apis/authorization.k8s.io/v1/subjectaccessreviews", ACCESS_REVIEW, Cache, Admin, NEGATIVE),
    // `e30=` is `{}`.
    Row("Discover", "{}", Quorum, User, "200"),
    Row("Get", r#"{$SCOPE,"name":"new"}"#, Quorum, Admin, "200"),
    Row("Get", r#"{$SCOPE,"name":"old","resource_version":"0"}"#, Cache, Admin, "200"),
    Row("Read", r#"{"path":"$MAPS/old"}"#, Cache, Admin, "400"),
    Row("List", "{$SCOPE}", Quorum, Admin, "200"),
    Row("List", r#"{$SCOPE,"resource_version":"0"}"#, Cache, Admin, "200"),
    Row("Watch", r#"{"start":{$SCOPE,"send_initial_events":true}}"#, Quorum, Admin, "200"),
    Row("Watch", r#"{"start":{$SCOPE,"resource_version":"0"}}"#, Cache, Admin, "200"),
    Row("Create", r#"{$SCOPE,"body":"$BODY"}"#, Quorum, Admin, "409"),
    Row("Update", r#"{$SCOPE,"name":"old","body":"$BODY"}"#, Quorum, Admin, "200"),
    Row("Patch", r#"{$SCOPE,"name":"old","type":"MERGE","body":"e30="}"#, Quorum, Admin, "200"),
    Row("Delete", r#"{$SCOPE,"name":"absent"}"#, Quorum, Admin, "404"),
    Row("DeleteCollection", r#"{$SCOPE,"label_selector":"absent"}"#, Quorum, Admin, "200"),
    Row("Batch", r#"{"writes":[{"delete":{$SCOPE,"name":"absent"}}]}"#, Quorum, Admin, "404"),
];

impl Row {
    pub(super) fn is_grpc(&self) -> bool {
        !self.0.contains(' ')
    }

    /// Returns the allowed outcomes.
    pub(super) fn allowed(&self, state: State, caller: Caller) -> Vec<&'static str> {
        let &Self(_, _, needs, who, served) = self;
        let current = match (caller, who) {
            (Caller::Anonymous, _) if self.is_grpc() => "401",
            (Caller::Anonymous, User | Admin) | (Caller::Revoked, Admin) => "403",
            _ => served,
        };
        let outdated = match caller {
            Caller::Anonymous => current,
            Caller::Admin | Caller::Revoked if served == NEGATIVE => "201 true",
            Caller::Admin | Caller::Revoked => served,
        };
        let refused_or = |others: &[&'static str]| [&REFUSALS, others].concat();
        match (state, needs) {
            (Stopped, _) => vec![CLOSED],
            (Stopping, Health) => refused_or(&[current, "500", CLOSED]),
            (Stopping, _) => refused_or(&[current, CLOSED]),
            (Removed, _) => [self.allowed(CutOff, caller), vec!["503", CLOSED]].concat(),
            // The token cannot be verified yet.
            (Starting, _) if caller == Caller::Revoked => refused_or(&[]),
            (_, Nothing) | (Current, _) | (Recovering, Cache | Quorum | Health) => vec![current],
            (Recovering, Memory) => vec![current, outdated],
            (Starting | CutOff | Stale, Health) => vec!["500"],
            (CutOff | Stale, Memory) => vec![outdated],
            (CutOff, Cache) => refused_or(&[outdated]),
            (CutOff, Quorum) if caller == Caller::Anonymous => refused_or(&[current]),
            // A stale server admits discovery, and then authorizes it.
            (Stale, Quorum) if caller == Caller::Anonymous && self.0 == "GET /apis/absent.io/v1" => {
                vec![current]
            }
            (Starting, Memory) | (Starting | Stale, Cache) | (Starting | CutOff | Stale, Quorum) => {
                refused_or(&[])
            }
        }
    }
}
