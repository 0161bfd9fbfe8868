//! Tables for policy resources: roles and bindings, disruption budgets, priority classes, admission and flow
//! control.

use std::sync::Arc;

use registry::Encoded;
use serde_json::Value;

use super::{
    AGE, CREATED_AT, Column, NAME, Row, Tables, boolean,
    cell::{self, items, number, text},
    number as numeric, text as column, wide,
};

const RBAC: &str = "rbac.authorization.k8s.io";
const ADMISSION: &str = "admissionregistration.k8s.io";
pub(super) const FLOW: &str = "flowcontrol.apiserver.k8s.io";

pub(super) const TABLES: Tables = &[
    (RBAC, "roles", &[NAME, CREATED_AT]),
    (RBAC, "clusterroles", &[NAME, CREATED_AT]),
    (RBAC, "rolebindings", BINDINGS),
    (RBAC, "clusterrolebindings", BINDINGS),
    ("policy", "poddisruptionbudgets", BUDGETS),
    ("scheduling.k8s.io", "priorityclasses", PRIORITIES),
    ("certificates.k8s.io", "certificatesigningrequests", SIGNING_REQUESTS),
    ("certificates.k8s.io", "clustertrustbundles", &[NAME, SIGNER]),
    ("certificates.k8s.io", "podcertificaterequests", POD_CERTIFICATE_REQUESTS),
    (ADMISSION, "mutatingwebhookconfigurations", WEBHOOKS),
    (ADMISSION, "validatingwebhookconfigurations", WEBHOOKS),
    (ADMISSION, "mutatingadmissionpolicies", &[NAME, MUTATIONS, PARAM_KIND, AGE]),
    (ADMISSION, "mutatingadmissionpolicybindings", POLICY_BINDINGS),
    (ADMISSION, "validatingadmissionpolicies", &[NAME, VALIDATIONS, PARAM_KIND, AGE]),
    (ADMISSION, "validatingadmissionpolicybindings", POLICY_BINDINGS),
    (FLOW, "flowschemas", FLOW_SCHEMAS),
    (FLOW, "prioritylevelconfigurations", PRIORITY_LEVELS),
];

const SIGNER: Column =
    column("SignerName", "The signer.", |row| cell::or_none(text(row.object, "/spec/signerName")).into());

const POD_CERTIFICATE_REQUESTS: &[Column] = &[
    NAME,
    column("PodName", "The pod that gets the certificate.", |row| text(row.object, "/spec/podName").into()),
    column("ServiceAccountName", "The pod's service account.", |row| {
        text(row.object, "/spec/serviceAccountName").into()
    }),
    column("NodeName", "The pod's node.", |row| text(row.object, "/spec/nodeName").into()),
    SIGNER,
    column("State", "Pending, Issued, Denied or Failed.", |row| {
        let outcome =
            ["Issued", "Denied", "Failed"].into_iter().find(|kind| cell::condition(row.object, kind));
        outcome.unwrap_or("Pending").into()
    }),
    column("UnverifiedUserAnnotations", "Annotations that the pod's author passes to the signer.", |row| {
        cell::labels(row.object.pointer("/spec/unverifiedUserAnnotations")).into()
    }),
];

const BINDINGS: &[Column] = &[
    NAME,
    column("Role", "The granted role.", |row| {
        format!("{}/{}", text(row.object, "/roleRef/kind"), text(row.object, "/roleRef/name")).into()
    }),
    AGE,
    wide("Users", "Users in the binding.", |row| subjects(row, "User").into()),
    wide("Groups", "Groups in the binding.", |row| subjects(row, "Group").into()),
    wide("ServiceAccounts", "Service accounts in the binding.", |row| subjects(row, "ServiceAccount").into()),
];

fn subjects(row: Row<'_>, kind: &str) -> String {
    let name = |s: &Value| match kind {
        "ServiceAccount" => format!("{}/{}", text(s, "/namespace"), text(s, "/name")),
        _ => text(s, "/name").to_owned(),
    };
    items(row.object, "/subjects")
        .filter(|s| text(s, "/kind") == kind)
        .map(name)
        .collect::<Vec<_>>()
        .join(", ")
}

fn or_not_applicable(row: Row<'_>, pointer: &str) -> Value {
    match cell::plain(row.object.pointer(pointer)).as_str() {
        "" => "N/A".into(),
        value => value.into(),
    }
}

const BUDGETS: &[Column] = &[
    NAME,
    column("Min Available", "The minimum number of available pods.", |row| {
        or_not_applicable(row, "/spec/minAvailable")
    }),
    column("Max Unavailable", "The maximum number of unavailable pods.", |row| {
        or_not_applicable(row, "/spec/maxUnavailable")
    }),
    numeric("Allowed Disruptions", "The number of disruptions currently allowed.", |row| {
        number(row.object, "/status/disruptionsAllowed").into()
    }),
    AGE,
];

const PRIORITIES: &[Column] = &[
    NAME,
    numeric("Value", "The priority value; higher takes precedence.", |row| {
        number(row.object, "/value").into()
    }),
    boolean("Global-Default", "Whether this is the default for pods without a priority class.", |row| {
        row.object.get("globalDefault").and_then(Value::as_bool).unwrap_or(false).into()
    }),
    AGE,
    column("PreemptionPolicy", "Whether lower-priority pods are preempted.", |row| {
        match text(row.object, "/preemptionPolicy") {
            "" => "PreemptLowerPriority".into(),
            policy => policy.into(),
        }
    }),
];

const SIGNING_REQUESTS: &[Column] = &[
    NAME,
    AGE,
    column("SignerName", "The requested signer.", |row| text(row.object, "/spec/signerName").into()),
    column("Requestor", "The user that created the request.", |row| {
        text(row.object, "/spec/username").into()
    }),
    column("RequestedDuration", "The requested certificate lifetime.", |row| {
        match number(row.object, "/spec/expirationSeconds") {
            0 => cell::NONE.into(),
            seconds => super::human_duration(seconds).into(),
        }
    }),
    column("Condition", "The status of the request.", |row| {
        let has = |kind: &str| items(row.object, "/status/conditions").any(|c| text(c, "/type") == kind);
        let mut all = vec![["Denied", "Approved"].into_iter().find(|kind| has(kind)).unwrap_or("Pending")];
        if has("Failed") {
            all.push("Failed");
        }
        if !text(row.object, "/status/certificate").is_empty() {
            all.push("Issued");
        }
        all.join(",").into()
    }),
];

fn count(row: Row<'_>, pointer: &str) -> Value {
    i64::try_from(items(row.object, pointer).count()).unwrap_or(i64::MAX).into()
}

const WEBHOOKS: &[Column] =
    &[NAME, numeric("Webhooks", "Number of webhooks.", |row| count(row, "/webhooks")), AGE];

const VALIDATIONS: Column = numeric("Validations", "Number of rules.", |row| count(row, "/spec/validations"));
const MUTATIONS: Column = numeric("Mutations", "Number of mutations.", |row| count(row, "/spec/mutations"));
const PARAM_KIND: Column = column("ParamKind", "The kind of the policy's parameters.", |row| {
    let (version, kind) =
        (text(row.object, "/spec/paramKind/apiVersion"), text(row.object, "/spec/paramKind/kind"));
    if kind.is_empty() { cell::UNSET.into() } else { format!("{version}/{kind}").into() }
});

const POLICY_BINDINGS: &[Column] = &[
    NAME,
    column("PolicyName", "The policy.", |row| text(row.object, "/spec/policyName").into()),
    column("ParamRef", "The parameter object.", |row| {
        let (namespace, name) =
            (text(row.object, "/spec/paramRef/namespace"), text(row.object, "/spec/paramRef/name"));
        match (namespace, name) {
            (_, "") => {
                row.object.pointer("/spec/paramRef/selector").map_or(cell::UNSET.into(), selector_fields)
            }
            ("", name) => format!("*/{name}").into(),
            (namespace, name) => format!("{namespace}/{name}").into(),
        }
    }),
    AGE,
];

/// Formats a label selector field by field, which is how upstream shows the parameters of a binding.
fn selector_fields(selector: &Value) -> Value {
    let label = |(key, value): (&String, &Value)| format!("{key}: {},", text(value, ""));
    let expression = |term: &Value| {
        let values: Vec<&str> = items(term, "/values").filter_map(Value::as_str).collect();
        let (key, operator, values) = (text(term, "/key"), text(term, "/operator"), values.join(" "));
        format!("LabelSelectorRequirement{{Key:{key},Operator:{operator},Values:[{values}],}},")
    };
    let labels: String = cell::entries(selector, "/matchLabels").map(label).collect();
    let expressions: String = items(selector, "/matchExpressions").map(expression).collect();
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{labels}}},MatchExpressions:[]LabelSelectorRequirement{{{expressions}}},}}"
    )
    .into()
}

/// Sorts FlowSchemas by matching precedence. The sort is stable, so ties remain sorted by name.
pub(super) fn sort_by_precedence(schemas: &mut [Arc<Encoded>]) {
    schemas.sort_by_cached_key(|schema| {
        let schema: Value = api::json::trusted::from_slice(&schema.json.bytes()).unwrap_or_default();
        number(&schema, "/spec/matchingPrecedence")
    });
}

const FLOW_SCHEMAS: &[Column] = &[
    NAME,
    column("PriorityLevel", "The priority level of matching requests.", |row| {
        text(row.object, "/spec/priorityLevelConfiguration/name").into()
    }),
    column("MatchingPrecedence", "Order of matching.", |row| {
        number(row.object, "/spec/matchingPrecedence").into()
    }),
    column("DistinguisherMethod", "How flows are distinguished.", |row| {
        cell::or_none(text(row.object, "/spec/distinguisherMethod/type")).into()
    }),
    AGE,
    column("MissingPL", "Whether the priority level is missing.", |row| {
        let dangling = items(row.object, "/status/conditions").find(|c| text(c, "/type") == "Dangling");
        dangling.map_or("?", |c| text(c, "/status")).into()
    }),
];

const PRIORITY_LEVELS: &[Column] = &[
    NAME,
    column("Type", "Limited or exempt.", |row| text(row.object, "/spec/type").into()),
    column("NominalConcurrencyShares", "The level's share of the server's concurrency limit.", |row| {
        limited(row, "/nominalConcurrencyShares")
    }),
    column("Queues", "Number of queues.", |row| limited(row, "/limitResponse/queuing/queues")),
    column("HandSize", "The number of queues per flow.", |row| {
        limited(row, "/limitResponse/queuing/handSize")
    }),
    column("QueueLengthLimit", "The maximum number of requests per queue.", |row| {
        limited(row, "/limitResponse/queuing/queueLengthLimit")
    }),
    AGE,
];

fn limited(row: Row<'_>, pointer: &str) -> Value {
    let found = row.object.pointer("/spec/limited").and_then(|limited| limited.pointer(pointer));
    found.cloned().unwrap_or_else(|| cell::NONE.into())
}
