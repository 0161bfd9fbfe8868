//! The default FlowSchemas and PriorityLevelConfigurations, with upstream's names and values.
//!
//! The objects named `exempt` and `catch-all` are mandatory for both kinds, and validation rejects changes to
//! them. The other objects are the suggested configuration. All defaulted fields are set explicitly, so that
//! a stored `spec` can be compared directly.

use serde_json::{Value, json};

/// The API group of FlowSchema and PriorityLevelConfiguration.
pub const GROUP: &str = "flowcontrol.apiserver.k8s.io";
/// The FlowSchema and priority level for requests that are never queued.
pub const EXEMPT: &str = "exempt";
/// The FlowSchema and priority level for otherwise unmatched requests.
pub const CATCH_ALL: &str = "catch-all";
/// The annotation that controls whether servers reset a suggested object to its default spec.
pub const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";

/// Name, shares, lendable percent, queues and hand size of the suggested levels.
const QUEUING_LEVELS: [(&str, u32, u32, u32, u32); 6] = [
    ("system", 30, 33, 64, 6),
    ("node-high", 40, 25, 64, 6),
    ("leader-election", 10, 0, 16, 4),
    ("workload-high", 40, 50, 128, 6),
    ("workload-low", 100, 90, 128, 6),
    ("global-default", 20, 50, 128, 6),
];

/// The mandatory and the suggested PriorityLevelConfigurations.
pub fn priority_levels() -> Vec<Value> {
    let level = |name: &str, spec: Value| object("PriorityLevelConfiguration", name, spec);
    let limited = |shares: u32, lendable: u32, response: Value| {
        json!({"type": "Limited", "limited": {
            "nominalConcurrencyShares": shares, "lendablePercent": lendable, "limitResponse": response}})
    };
    let exempt = json!({"type": "Exempt", "exempt": {"nominalConcurrencyShares": 0, "lendablePercent": 0}});
    let mandatory = [level(EXEMPT, exempt), level(CATCH_ALL, limited(5, 0, json!({"type": "Reject"})))];
    let suggested = QUEUING_LEVELS.map(|(name, shares, lendable, queues, hand_size)| {
        let queuing = json!({"queues": queues, "handSize": hand_size, "queueLengthLimit": 50});
        level(name, limited(shares, lendable, json!({"type": "Queue", "queuing": queuing})))
    });
    mandatory.into_iter().chain(suggested).collect()
}

/// The mandatory and the suggested FlowSchemas.
pub fn flow_schemas() -> Vec<Value> {
    let (by_user, by_namespace) = (Some("ByUser"), Some("ByNamespace"));
    let everybody = json!([group("system:unauthenticated"), group("system:authenticated")]);
    let (nodes, controllers, scheduler) =
        (group("system:nodes"), user("system:kube-controller-manager"), user("system:kube-scheduler"));
    let accounts =
        json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": "kube-system", "name": "*"}});
    let leases = |verbs: &[&str]| json!({"verbs": verbs, "apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "namespaces": ["*"]});
    let probes = json!({"subjects": everybody,
        "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/healthz", "/readyz", "/livez"]}]});
    let elections = json!({"subjects": [controllers, scheduler, accounts],
        "resourceRules": [leases(&["get", "create", "update"])]});
    let node_objects = json!({"verbs": ["*"], "apiGroups": [""], "resources": ["nodes", "nodes/status"],
        "namespaces": ["*"], "clusterScope": true});
    let heartbeats = json!({"subjects": [nodes], "resourceRules": [node_objects, leases(&["*"])]});
    let of = |subject: Value| match_all_rule(&json!([subject]));
    vec![
        schema(EXEMPT, EXEMPT, 1, None, of(group("system:masters"))),
        schema("probes", EXEMPT, 2, None, probes),
        schema("system-leader-election", "leader-election", 100, by_user, elections),
        schema("system-node-high", "node-high", 400, by_user, heartbeats),
        schema("system-nodes", "system", 500, by_user, of(nodes)),
        schema("kube-controller-manager", "workload-high", 800, by_namespace, of(controllers)),
        schema("kube-scheduler", "workload-high", 800, by_namespace, of(scheduler)),
        schema("kube-system-service-accounts", "workload-high", 900, by_namespace, of(accounts)),
        schema("service-accounts", "workload-low", 9000, by_user, of(group("system:serviceaccounts"))),
        schema("global-default", "global-default", 9900, by_user, match_all_rule(&everybody)),
        schema(CATCH_ALL, CATCH_ALL, 10_000, by_user, match_all_rule(&everybody)),
    ]
}

fn object(kind: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": format!("{GROUP}/v1"), "kind": kind,
        "metadata": {"name": name, "annotations": {AUTO_UPDATE: "true"}}, "spec": spec})
}

fn schema(name: &str, level: &str, precedence: u32, distinguisher: Option<&str>, rule: Value) -> Value {
    let mut spec = json!({"priorityLevelConfiguration": {"name": level}, "matchingPrecedence": precedence, "rules": [rule]});
    if let Some(method) = distinguisher {
        spec["distinguisherMethod"] = json!({"type": method});
    }
    object("FlowSchema", name, spec)
}

/// The rule that matches all requests of these subjects.
fn match_all_rule(subjects: &Value) -> Value {
    json!({"subjects": subjects,
        "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"], "clusterScope": true}],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]})
}

fn group(name: &str) -> Value {
    json!({"kind": "Group", "group": {"name": name}})
}

fn user(name: &str) -> Value {
    json!({"kind": "User", "user": {"name": name}})
}
