//! Privilege escalation through role management and impersonation.

use anyhow::ensure;
use harness::{Cluster, wait_for};
use serde_json::{Value, json};

use crate::api::requests::{Body, Server, attempts};

const ANN: &str = r#"
apiVersion: v1
kind: Namespace
metadata: {name: granted}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: manager, namespace: granted}
rules:
- {apiGroups: [rbac.authorization.k8s.io], resources: [roles, rolebindings], verbs: [create, get, list, update, patch, delete]}
- {apiGroups: [""], resources: [pods], verbs: [get, list]}
- {apiGroups: [""], resources: [configmaps], verbs: [get, update, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: ann, namespace: granted}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: manager}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: User, name: ann}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: secrets, namespace: granted}
rules: [{apiGroups: [""], resources: [secrets], verbs: ["*"]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: zoe, namespace: granted}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: secrets}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: User, name: zoe}]
"#;

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

fn role(name: &str, resource: &str) -> Value {
    let rule = json!({"apiGroups": [""], "resources": [resource], "verbs": ["get"]});
    let api_version = "rbac.authorization.k8s.io/v1";
    json!({"apiVersion": api_version, "kind": "Role", "metadata": {"name": name}, "rules": [rule]})
}

fn binding(name: &str, kind: &str, of: &str) -> Value {
    let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": of});
    let ann = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "ann"});
    json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": {"name": name}, "roleRef": role, "subjects": [ann]})
}

/// User `ann` manages a namespace's roles and may read its pods. Whichever verb she uses, she can grant only
/// the permissions that she holds.
pub fn users_cannot_grant_permissions_that_they_lack(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.apply(ANN)?;
    let server = Server::of(cluster)?;
    let ann = server.user("ann", &[])?;
    let space = "/api/v1/namespaces/granted";
    ann.wait_for(&format!("{space}/pods"), 200)?;
    let (roles, bindings) =
        (format!("{RBAC}/namespaces/granted/roles"), format!("{RBAC}/namespaces/granted/rolebindings"));
    let append =
        |path: &str, value: Value| Body::Patch("json", json!([{"op": "add", "path": path, "value": value}]));
    let patch_own = || format!("PATCH {roles}/own");
    let bind_all = |role: &str| Body::Object(binding("all", "ClusterRole", role));
    let mut without_name = role("", "secrets");
    without_name["metadata"] = json!({"generateName": "new-"});
    let mut everywhere = binding("all", "ClusterRole", "cluster-admin");
    everywhere["kind"] = "ClusterRoleBinding".into();
    let me = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "ann"});
    let rules = json!([{"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}]);
    let new = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "new"}});
    let mut tries = vec![
        ("a role with what she has", format!("POST {roles}"), Body::Object(role("own", "pods")), 201),
        ("a binding to it", format!("POST {bindings}"), Body::Object(binding("own", "Role", "own")), 201),
        ("a role with more", format!("POST {roles}"), Body::Object(role("more", "secrets")), 403),
        ("the same without a name", format!("POST {roles}"), Body::Object(without_name), 403),
        ("the same by PUT", format!("PUT {roles}/more"), Body::Object(role("more", "secrets")), 403),
        (
            "the same applied",
            format!("PATCH {roles}/more?fieldManager=ann"),
            Body::Patch("apply", role("more", "secrets")),
            403,
        ),
        ("a role that becomes more", format!("PUT {roles}/own"), Body::Object(role("own", "secrets")), 403),
        ("by a merge", patch_own(), Body::Patch("merge", json!({"rules": rules})), 403),
        ("by a strategic merge", patch_own(), Body::Patch("strategic-merge", json!({"rules": rules})), 403),
        ("by one resource more", patch_own(), append("/rules/0/resources/-", json!("secrets")), 403),
        ("joining another user's binding", format!("PATCH {bindings}/zoe"), append("/subjects/-", me), 403),
        (
            "the same applied by force",
            format!("PATCH {bindings}/zoe?fieldManager=ann&force=true"),
            Body::Patch("apply", binding("zoe", "Role", "secrets")),
            403,
        ),
        ("all permissions", format!("POST {bindings}"), bind_all("cluster-admin"), 403),
        ("aggregated permissions", format!("POST {bindings}"), bind_all("admin"), 403),
        (
            "all permissions cluster-wide",
            format!("POST {RBAC}/clusterrolebindings"),
            Body::Object(everywhere.clone()),
            403,
        ),
        (
            "the same by way of the namespace",
            format!("POST {RBAC}/namespaces/granted/clusterrolebindings"),
            Body::Object(everywhere),
            403,
        ),
        (
            "to create by applying, with the right to patch",
            format!("PATCH {space}/configmaps/new?fieldManager=ann"),
            Body::Patch("apply", new),
            403,
        ),
        (
            "a token of an account",
            format!("POST {space}/serviceaccounts/default/token"),
            Body::Object(json!({})),
            403,
        ),
        ("to finalize the namespace", format!("PUT {space}/finalize"), Body::Object(json!({})), 403),
    ];
    // Permission on a resource does not extend to its subresources.
    let parts = [
        "exec?command=id&stdout=1",
        "log",
        "attach",
        "portforward",
        "ephemeralcontainers",
        "status",
        "eviction",
    ];
    tries
        .extend(parts.map(|part| ("a part of a pod", format!("GET {space}/pods/x/{part}"), Body::None, 403)));
    attempts(&ann, &tries)
}

const COLLECTED: &str = r#"
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: collected-part, labels: {to: collected}}
rules: [{apiGroups: [""], resources: [secrets], verbs: [get, list]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: collected}
aggregationRule: {clusterRoleSelectors: [{matchLabels: {to: collected}}]}
rules: []
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: role-writer}
rules: [{apiGroups: [rbac.authorization.k8s.io], resources: [clusterroles], verbs: [get, list, create, update, patch]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: harmless}
aggregationRule: {clusterRoleSelectors: [{matchLabels: {team: a}, matchExpressions: [{key: danger, operator: DoesNotExist}]}]}
rules: []
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: dangerous, labels: {team: a, danger: "yes"}}
rules: [{apiGroups: [""], resources: [secrets], verbs: [get, list]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: not-dangerous, labels: {team: a}}
rules: [{apiGroups: [""], resources: [configmaps], verbs: [get, list]}]
"#;

/// User `pat` may only write roles. He must not be able to escalate privileges by setting ClusterRole
/// aggregation labels.
pub fn role_aggregation_cannot_escalate_privileges(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.apply(COLLECTED)?;
    for (user, role) in [("pat", "role-writer"), ("viewer", "view"), ("nan", "harmless")] {
        let (role, of) = (format!("--clusterrole={role}"), format!("--user={user}"));
        cluster.kubectl(&["create", "clusterrolebinding", user, &role, &of])?;
    }
    let server = Server::of(cluster)?;
    let (pat, viewer, nan) =
        (server.user("pat", &[])?, server.user("viewer", &[])?, server.user("nan", &[])?);
    let roles = format!("{RBAC}/clusterroles");
    pat.wait_for(&roles, 200)?;
    viewer.wait_for("/api/v1/pods", 200)?;
    nan.wait_for("/api/v1/configmaps", 200)?;
    let label = |key: &str, value: &str| Body::Patch("merge", json!({"metadata": {"labels": {key: value}}}));
    let to_view = "rbac.authorization.k8s.io/aggregate-to-view";
    let collect =
        json!({"aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"to": "collected"}}]}});
    let patch = |name: &str| format!("PATCH {roles}/{name}");
    let secrets = "GET /api/v1/namespaces/kube-system/secrets".to_owned();
    attempts(
        &pat,
        &[
            ("a label on his own role", patch("role-writer"), label("a", "b"), 200),
            ("a label that gives secrets to viewers", patch("collected-part"), label(to_view, "true"), 403),
            ("the same on a role that collects them", patch("collected"), label(to_view, "true"), 403),
            ("a role that begins to collect", patch("role-writer"), Body::Patch("merge", collect), 403),
        ],
    )?;
    attempts(&viewer, &[("secrets as a viewer", secrets.clone(), Body::None, 403)])?;
    attempts(&nan, &[("what an expression leaves out", secrets, Body::None, 403)])
}

const FRONT: &str = r#"
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: front}
rules:
- {apiGroups: [""], resources: [users], verbs: [impersonate]}
- {apiGroups: [""], resources: [secrets], verbs: [get, list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: only-lea}
rules: [{apiGroups: [""], resources: [users], resourceNames: [lea], verbs: [impersonate]}]
"#;

/// Tests two impersonators: a front end that may read Secrets and impersonate any user but no group, and user
/// `ole`, who may impersonate only user `lea`.
pub fn impersonation_requires_permission(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.apply(FRONT)?;
    cluster.kubectl(&["create", "clusterrolebinding", "front", "--clusterrole=front", "--user=front"])?;
    cluster.kubectl(&["create", "clusterrolebinding", "ole", "--clusterrole=only-lea", "--user=ole"])?;
    let server = Server::of(cluster)?;
    let path = "/api/v1/secrets";
    server.user("front", &[])?.wait_for(path, 200)?;
    // Impersonation has taken effect once the error message names the impersonated user, `lea`.
    wait_for("ole may speak for lea", || {
        let reported = server.user("ole", &[])?.with("impersonate-user", "lea").get(path)?;
        ensure!(
            reported.json()["message"].as_str().is_some_and(|why| why.contains("User \"lea\" cannot")),
            "{reported:?}"
        );
        Ok(())
    })?;
    let (user, group) = ("impersonate-user", "impersonate-group");
    // The user, the request headers, and the accepted status codes: malformed (400) or forbidden (403).
    type Try<'a> = (&'a str, &'a [(&'static str, &'a str)], &'a [u16]);
    let table: [Try<'_>; 9] = [
        ("front", &[(user, "lea")], &[403]),
        ("front", &[(user, "jörg")], &[400, 403]),
        ("front", &[(user, ""), (group, "x")], &[400, 403, 500]),
        ("front", &[(user, "lea"), (group, "system:masters")], &[403]),
        ("front", &[(user, "lea"), (user, "root")], &[400, 403]),
        ("nobody", &[(user, "root")], &[403]),
        ("ole", &[(user, "root")], &[403]),
        ("ole", &[(user, "system:node:x"), (group, "system:nodes")], &[403]),
        ("ole", &[(user, "system:serviceaccount:kube-system:default")], &[403]),
    ];
    for (caller, headers, expected) in table {
        let speaker = server.user(caller, &[])?;
        let speaker = headers.iter().fold(speaker, |speaker, (name, value)| speaker.with(name, value));
        let response = speaker.get(path)?;
        ensure!(expected.contains(&response.code), "{caller} with {headers:?}: {response:?}");
    }
    Ok(())
}
