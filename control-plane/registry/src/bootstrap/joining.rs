//! RBAC roles for joining the cluster and for renewing node certificates.

use serde_json::{Value, json};

use super::roles::{binding, metadata, role};
use crate::Apis;

/// Group of the bootstrap tokens that nodes join with.
const NODE_TOKENS: (&str, &str) = ("Group", api::identity::NODE_TOKENS);
/// Group of the bootstrap tokens that servers join with.
const SERVER_TOKENS: (&str, &str) = ("Group", api::identity::SERVER_TOKENS);
const RBAC: &str = "rbac.authorization.k8s.io";
/// The name prefix of upstream's CSR auto-approval roles.
const APPROVED: &str = "system:certificates.k8s.io:certificatesigningrequests";

/// Returns all join and certificate renewal roles and bindings.
pub(super) fn all(apis: Apis) -> Vec<Value> {
    let nodes = [("Group", "system:nodes")];
    let create = |group: &str, resource: &str| json!([{"apiGroups": [group], "resources": [resource], "verbs": ["create"]}]);
    let serving = create("certificates.k8s.io", "certificatesigningrequests/selfnodeserver");
    let mut all = vec![
        binding("kontiki:node-bootstrapper", "system:node-bootstrapper", &[NODE_TOKENS]),
        binding("kontiki:node-autoapprove-bootstrap", &format!("{APPROVED}:nodeclient"), &[NODE_TOKENS]),
        binding("kontiki:node-autoapprove-rotation", &format!("{APPROVED}:selfnodeclient"), &nodes),
    ];
    for (name, rules, subjects) in [
        ("kontiki:node-autoapprove-serving", serving, nodes),
        (
            "kontiki:node-upgrade",
            json!([{"nonResourceURLs": ["/kontiki/upgrade"], "verbs": ["get", "post"]}]),
            nodes,
        ),
        (
            "kontiki:server-joiner",
            json!([{"nonResourceURLs": ["/kontiki/servers"], "verbs": ["post"]}]),
            [SERVER_TOKENS],
        ),
    ] {
        all.extend([role(name, rules), binding(name, name, &subjects)]);
    }
    all.extend(cluster_info_readers());
    all.retain(|object| apis == Apis::Kubernetes || !api::meta::name(object).starts_with("kontiki:node-"));
    all
}

/// Lets bootstrap tokens read `cluster-info`. Upstream makes it public, but here anonymous requests can reach
/// only health endpoints.
fn cluster_info_readers() -> [Value; 2] {
    const NAME: &str = "kontiki:cluster-info";
    let mut metadata = metadata(NAME);
    metadata["namespace"] = "kube-public".into();
    let version = format!("{RBAC}/v1");
    let rule = json!({"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get"], "resourceNames": ["cluster-info"]});
    [
        json!({"apiVersion": version, "kind": "Role", "metadata": metadata, "rules": [rule]}),
        json!({"apiVersion": version, "kind": "RoleBinding", "metadata": metadata,
            "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": NAME},
            "subjects": [{"apiGroup": RBAC, "kind": "Group", "name": "system:bootstrappers"}]}),
    ]
}
