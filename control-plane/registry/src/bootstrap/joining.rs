//! The roles with which machines join the cluster, and nodes renew their certificates.

use serde_json::{Value, json};

use super::roles::{binding, metadata, role};
use crate::Apis;

/// Group of the bootstrap tokens that nodes join with.
const NODE_TOKENS: (&str, &str) = ("Group", api::identity::NODE_TOKENS);
/// Group of those that servers join with.
const SERVER_TOKENS: (&str, &str) = ("Group", api::identity::SERVER_TOKENS);
const RBAC: &str = "rbac.authorization.k8s.io";
/// Upstream's roles for what is approved without asking people begin with this.
const APPROVED: &str = "system:certificates.k8s.io:certificatesigningrequests";

/// Every such role and binding.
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

/// Upstream shows `cluster-info` to everybody. Here it takes a token, for anonymous requests get health only.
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
