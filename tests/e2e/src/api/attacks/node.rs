//! A stolen node certificate grants access only to the objects that the node's pods use.

use anyhow::{Context as _, ensure};
use harness::{Cluster, wait_for};
use serde_json::{Value, json};

use crate::api::requests::{Body, HttpResponse, Server, User, attempts};

const SPACE: &str = "/api/v1/namespaces/stolen";

fn pod(name: &str, node: &str, more: &Value) -> Value {
    let container = json!({"name": "c", "image": "none.invalid/x", "imagePullPolicy": "Never"});
    let mut spec = json!({"nodeName": node, "containers": [container]});
    let fields = more.as_object().into_iter().flatten();
    fields.for_each(|(field, value)| spec[field] = value.clone());
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

/// Builds a mirror pod. If the pod were admitted, its node would gain read access to every object that the
/// pod references.
fn owned_mirror(owners: &Value, name: &str, more: &Value) -> Body {
    let mut pod = pod(name, "n1", more);
    pod["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
    pod["metadata"]["ownerReferences"] = owners.clone();
    Body::Object(pod)
}

fn uses(secret: &str) -> Value {
    json!({"volumes": [{"name": "v", "secret": {"secretName": secret}}]})
}

/// Sets up two nodes without agents, because the test needs only their certificates.
fn prepare(cluster: &Cluster, server: &Server) -> anyhow::Result<()> {
    cluster.kubectl(&["create", "namespace", "stolen"])?;
    for secret in ["here", "there", "unused"] {
        cluster.kubectl(&["-n", "stolen", "create", "secret", "generic", secret, "--from-literal=k=v"])?;
    }
    cluster.kubectl(&["-n", "stolen", "create", "serviceaccount", "boss"])?;
    let account = "--serviceaccount=stolen:boss";
    cluster.kubectl(&["create", "clusterrolebinding", "boss", "--clusterrole=cluster-admin", account])?;
    for (node, name, secret) in [("n1", "p1", "here"), ("n2", "p2", "there")] {
        let itself = server.user(&format!("system:node:{node}"), &["system:nodes"])?;
        let body = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": node}});
        attempts(&itself, &[("a node registers", "POST /api/v1/nodes".into(), Body::Object(body), 201)])?;
        let pod = pod(name, node, &uses(secret)).to_string();
        wait_for("pods may be created", || {
            cluster.kubectl_with(&["-n", "stolen", "create", "-f", "-"], &pod)
        })?;
    }
    Ok(())
}

fn token(pod: &str, uid: &str) -> Value {
    let of = json!({"kind": "Pod", "apiVersion": "v1", "name": pod, "uid": uid});
    json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {"boundObjectRef": of}})
}

/// Checks the requests that node n1 must be denied, alongside those that it must be allowed.
pub fn a_node_can_access_only_its_own_objects(cluster: &Cluster) -> anyhow::Result<()> {
    let server = Server::of(cluster)?;
    prepare(cluster, &server)?;
    let node = server.user("system:node:n1", &["system:nodes"])?;
    node.wait_for(&format!("{SPACE}/secrets/here"), 200)?;
    reads(&node)?;
    writes(&node)?;
    mirrors(cluster, &node)?;
    tokens(cluster, &node)?;
    let nameless = server.user("somebody", &["system:nodes"])?;
    let boss = format!("POST {SPACE}/serviceaccounts/boss/token");
    attempts(
        &nameless,
        &[
            (
                "secrets for a member of the nodes without a node",
                "GET /api/v1/secrets".into(),
                Body::None,
                403,
            ),
            ("a token for them", boss, Body::Object(json!({})), 403),
        ],
    )?;
    cluster.kubectl(&["delete", "clusterrolebinding", "boss"])?;
    cluster.kubectl(&["delete", "node", "n1", "n2"])?;
    cluster.kubectl(&["delete", "namespace", "stolen", "--wait=false"]).map(drop)
}

fn reads(node: &User<'_>) -> anyhow::Result<()> {
    let get = |path: &str| format!("GET {SPACE}/{path}");
    let hidden = "GET /api/v1/pods?fieldSelector=metadata.name%21%3Dx%5C%2Cspec.nodeName%3Dn1";
    attempts(
        node,
        &[
            ("its pods", "GET /api/v1/pods?fieldSelector=spec.nodeName%3Dn1".into(), Body::None, 200),
            ("a secret of a pod elsewhere", get("secrets/there"), Body::None, 403),
            ("a secret that no pod uses", get("secrets/unused"), Body::None, 403),
            ("all secrets", get("secrets"), Body::None, 403),
            ("all secrets from now on", get("secrets?watch=1&timeoutSeconds=1"), Body::None, 403),
            ("all pods", "GET /api/v1/pods".into(), Body::None, 403),
            ("all pods by a selector with a comma in its value", hidden.into(), Body::None, 403),
            ("a pod of the other node", get("pods/p2"), Body::None, 403),
        ],
    )
}

fn writes(node: &User<'_>) -> anyhow::Result<()> {
    let patch = |path: &str| format!("PATCH {path}");
    let merge = |value: Value| Body::Patch("merge", value);
    let label = |key: &str| merge(json!({"metadata": {"labels": {key: "x"}}}));
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "gone", "uid": "x"});
    let owned = || merge(json!({"metadata": {"ownerReferences": [owner.clone()]}}));
    let own = patch("/api/v1/nodes/n1");
    let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n2";
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p2"}});
    attempts(
        node,
        &[
            (
                "its own status",
                format!("{own}/status"),
                merge(json!({"metadata": {"annotations": {"x": "y"}}})),
                200,
            ),
            (
                "the status of a pod elsewhere",
                patch(&format!("{SPACE}/pods/p2/status")),
                merge(json!({"status": {"phase": "Failed"}})),
                403,
            ),
            ("to delete that pod", format!("DELETE {SPACE}/pods/p2"), Body::None, 403),
            ("to evict it", format!("POST {SPACE}/pods/p2/eviction"), Body::Object(eviction), 403),
            (
                "the other node",
                patch("/api/v1/nodes/n2"),
                merge(json!({"spec": {"unschedulable": true}})),
                403,
            ),
            ("its sign of life", patch(lease), merge(json!({"spec": {"holderIdentity": "n1"}})), 403),
            ("to delete itself", "DELETE /api/v1/nodes/n1".into(), Body::None, 403),
            (
                "to repel pods",
                own.clone(),
                merge(json!({"spec": {"taints": [{"key": "a", "effect": "NoSchedule"}]}})),
                403,
            ),
            (
                "a label that only the control plane gives",
                own.clone(),
                label("node-restriction.kubernetes.io/trusted"),
                403,
            ),
            ("a role", own.clone(), label("node-role.kubernetes.io/control-plane"), 403),
            // A node that could set its own owner reference could have the garbage collector delete its Node
            // object, including the taints (CVE-2025-5187).
            ("an owner", own.clone(), owned(), 403),
            ("an owner, only tried", format!("{own}?dryRun=All"), owned(), 403),
        ],
    )
}

fn mirrors(cluster: &Cluster, node: &User<'_>) -> anyhow::Result<()> {
    let uid = cluster.get(&["node", "n1"])?["metadata"]["uid"].clone();
    let owners = json!([{"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": uid, "controller": true}]);
    let mirror = |name: &str, more: &Value| owned_mirror(&owners, name, more);
    let pods = || format!("POST {SPACE}/pods");
    let driver = json!({"name": "v", "csi": {"driver": "x", "nodePublishSecretRef": {"name": "unused"}}});
    attempts(
        node,
        &[
            ("a pod that it runs by itself", pods(), mirror("m0", &Value::Null), 201),
            ("one without an owner", pods(), owned_mirror(&json!([]), "m5", &Value::Null), 403),
            ("one with a secret", pods(), mirror("m1", &uses("unused")), 403),
            ("one with a secret for a driver", pods(), mirror("m2", &json!({"volumes": [driver]})), 403),
            ("one with an account", pods(), mirror("m3", &json!({"serviceAccountName": "boss"})), 403),
            (
                "one with an account by its old name",
                pods(),
                mirror("m4", &json!({"serviceAccount": "boss"})),
                403,
            ),
            ("what they would have given it", format!("GET {SPACE}/secrets/unused"), Body::None, 403),
        ],
    )
}

fn tokens(cluster: &Cluster, node: &User<'_>) -> anyhow::Result<()> {
    let uid = cluster.get(&["-n", "stolen", "pod", "p1"])?["metadata"]["uid"].clone();
    let uid = uid.as_str().context("the pod has no uid")?;
    let for_account = |name: &str| format!("POST {SPACE}/serviceaccounts/{name}/token");
    let granted: HttpResponse = node.execute(&for_account("default"), &Body::Object(token("p1", uid)))?;
    ensure!(granted.code == 201, "a token for its own pod: {granted:?}");
    let mut elsewhere = token("p1", uid);
    elsewhere["spec"]["audiences"] = json!(["vault"]);
    attempts(
        node,
        &[
            ("a token that ends with no pod", for_account("default"), Body::Object(json!({})), 403),
            ("a token for whom no pod asks", for_account("default"), Body::Object(elsewhere), 403),
            (
                "a token of an account that its pod does not have",
                for_account("boss"),
                Body::Object(token("p1", uid)),
                403,
            ),
        ],
    )
}
