//! The roles, quota and admission policies that restrict members on the hub.

use serde_json::{Value, json};

use crate::{
    HubResource, cluster_info,
    names::{
        CLUSTER_CA, EXPORT_NAMESPACES, GROUP, MEMBER, MEMBER_LABEL, MEMBERS_GROUP, NAMESPACE, TOKENS_GROUP,
        groups_of, namespace_of,
    },
    request::credential_id,
};

const RBAC: &str = "rbac.authorization.k8s.io";
const RBAC_VERSION: &str = "rbac.authorization.k8s.io/v1";
const ADMISSION_VERSION: &str = "admissionregistration.k8s.io/v1";
const READ: &[&str] = &["get", "list", "watch"];

/// The ClusterRole that a member has in its own namespace.
pub(super) const OWN_ROLE: &str = "kontiki:clusterset:member";
/// The name of the ClusterRole and Roles granted to all members.
const SHARED_ROLE: &str = "kontiki:clusterset:members";

/// Returns the policies and RBAC objects for all members. Policies come first, so that no permission is ever
/// granted without them.
pub(crate) fn of_all(resources: &[HubResource]) -> Vec<Value> {
    let rule = |of: &HubResource, subresource: &str, verbs: &[&str]| json!({"apiGroups": [of.resource.group], "resources": [format!("{}{subresource}", of.resource.resource)], "verbs": verbs});
    let named = |group: &str, resource: &str, name: &str, verbs: &[&str]| json!({"apiGroups": [group], "resources": [resource], "resourceNames": [name], "verbs": verbs});
    let mut own = vec![named("coordination.k8s.io", "leases", MEMBER, &["get", "patch"])];
    for of in resources {
        own.push(rule(of, "", &[READ, of.verbs].concat()));
        own.extend((!of.status_verbs.is_empty()).then(|| rule(of, "/status", of.status_verbs)));
    }
    let shared: Vec<Value> =
        resources.iter().filter(|of| of.is_shared).map(|of| rule(of, "", READ)).collect();
    let profiles =
        json!({"apiGroups": ["multicluster.x-k8s.io"], "resources": ["clusterprofiles"], "verbs": READ});

    let mut all = policies();
    all.push(json!({"apiVersion": RBAC_VERSION, "kind": "ClusterRole", "metadata": {"name": OWN_ROLE}, "rules": own}));
    for (namespace, rules) in [
        ("", shared),
        (NAMESPACE, vec![profiles]),
        (cluster_info::NAMESPACE, vec![named("", "configmaps", cluster_info::NAME, READ)]),
        (CLUSTER_CA.0, vec![named("", "configmaps", CLUSTER_CA.1, READ)]),
    ] {
        let (kind, metadata) = match namespace {
            "" => ("ClusterRole", json!({"name": SHARED_ROLE})),
            _ => ("Role", json!({"namespace": namespace, "name": SHARED_ROLE})),
        };
        all.push(json!({"apiVersion": RBAC_VERSION, "kind": kind, "metadata": metadata, "rules": rules}));
        all.push(json!({
            "apiVersion": RBAC_VERSION, "kind": format!("{kind}Binding"), "metadata": metadata,
            "roleRef": {"apiGroup": RBAC, "kind": kind, "name": SHARED_ROLE},
            "subjects": [{"apiGroup": RBAC, "kind": "Group", "name": MEMBERS_GROUP}],
        }));
    }
    all
}

/// Returns a member's namespace and its contents. The RoleBinding comes after the quota.
///
/// `token_id` identifies the member's join token, and is empty for the hub. Permissions are bound to the
/// credential derived from that token, not to the member's name. A removed member's credential therefore has
/// no permissions in the namespace of a later member with the same name.
pub(crate) fn of_member(name: &str, token_id: &str, resources: &[HubResource]) -> [Value; 4] {
    let (namespace, [_, group]) = (namespace_of(name), groups_of(name));
    let (kind, subject) = match token_id {
        "" => ("Group", group),
        _ => ("User", format!("system:bootstrap:{}", credential_id(token_id))),
    };
    let metadata = json!({"namespace": namespace, "name": MEMBER});
    let count = |of: &HubResource| {
        (
            format!("count/{}.{}", of.resource.resource, of.resource.group),
            Value::from(of.count_max.to_string()),
        )
    };
    let hard: serde_json::Map<String, Value> = resources.iter().map(count).collect();
    [
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace, "labels": {MEMBER_LABEL: name}}}),
        json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": metadata, "spec": {"hard": hard}}),
        json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata}),
        json!({
            "apiVersion": RBAC_VERSION, "kind": "RoleBinding", "metadata": metadata,
            "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": OWN_ROLE},
            "subjects": [{"apiGroup": RBAC, "kind": kind, "name": subject}],
        }),
    ]
}

fn policies() -> Vec<Value> {
    let check = |expression: &str, message: &str| json!({"expression": expression, "message": message, "reason": "Forbidden"});
    let in_member_namespaces = |resources: &str| {
        json!({
            "namespaceSelector": {"matchExpressions": [{"key": MEMBER_LABEL, "operator": "Exists"}]},
            "resourceRules": [{"apiGroups": ["*"], "apiVersions": ["*"], "resources": [resources], "operations": ["CREATE", "UPDATE"], "scope": "Namespaced"}],
        })
    };
    // Strip `managedFields`: no schema limits their size, so a member could fill the hub's store. They are
    // the only metadata that a custom resource status write can set.
    let removal = "has(object.metadata.managedFields) ? [JSONPatch{op: 'remove', path: '/metadata/managedFields'}] : []";
    let managed_fields = json!({
        "matchConstraints": in_member_namespaces("*/*"),
        "reinvocationPolicy": "Never",
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": removal}}],
    });
    // A finalizer would block the deletion of a removed member's namespace, and an owner reference would
    // involve the hub's garbage collector.
    let metadata = json!({
        "matchConstraints": in_member_namespaces("*"),
        "validations": [
            check("!has(object.metadata.finalizers) && !has(object.metadata.ownerReferences)", "a member may set no finalizers or owners"),
            check("!has(object.metadata.labels) || size(object.metadata.labels) <= 16", "a member may set at most 16 labels"),
            check(
                "!has(object.metadata.annotations) || request.resource.resource == 'leases' && size(object.metadata.annotations) <= 8",
                "a member may set no annotations",
            ),
            // Forbid the Lease's holder fields, because they have no length limit.
            check(
                "request.resource.resource != 'leases' || !has(object.spec) || !has(object.spec.holderIdentity) && !has(object.spec.preferredHolder)",
                "a member may set no holder on its Lease",
            ),
        ],
    });
    // Restrict exports, which are named `NAMESPACE.NAME`, to the allowlist in an annotation on the member's
    // Namespace. A member cannot modify that Namespace. Deleting an export is always allowed.
    let annotations = "namespaceObject.metadata.annotations";
    let is_allowed = format!(
        "!has({annotations}) || !('{EXPORT_NAMESPACES}' in {annotations}) || \
         {annotations}['{EXPORT_NAMESPACES}'].split(',').exists(one, object.metadata.name.startsWith(one.trim() + '.'))"
    );
    let refusal =
        format!("the hub does not let this cluster export from this namespace: see {EXPORT_NAMESPACES}");
    let exports = json!({
        "matchConstraints": {
            "resourceRules": [{"apiGroups": [GROUP], "apiVersions": ["*"], "resources": ["exportedservices"], "operations": ["CREATE", "UPDATE"]}],
        },
        "validations": [check(&is_allowed, &refusal)],
    });
    // Deny CSRs from members. Members authenticate with bootstrap tokens, and TLS bootstrapping guides allow
    // the whole `system:bootstrappers` group to request node certificates.
    let certificates = json!({
        "matchConstraints": {
            "resourceRules": [{"apiGroups": ["certificates.k8s.io"], "apiVersions": ["*"], "resources": ["certificatesigningrequests"], "operations": ["CREATE"]}],
        },
        "validations": [check("false", "a cluster set member may not request certificates")],
    });
    // Forbid metadata changes to the Secret that holds a join request. By adding a member label and a
    // finalizer, the requester could make that Secret look like a credential that cannot be revoked.
    let is_unchanged = ["labels", "annotations", "finalizers", "ownerReferences"].map(|field| {
        let (new, old) = (format!("object.metadata.{field}"), format!("oldObject.metadata.{field}"));
        format!("(has({new}) ? has({old}) && {new} == {old} : !has({old}))")
    });
    let requests = json!({
        "matchConstraints": {
            "resourceRules": [{"apiGroups": [""], "apiVersions": ["*"], "resources": ["secrets"], "operations": ["UPDATE"]}],
        },
        "validations": [check(&is_unchanged.join(" && "), "a join token may change only the data of its request")],
    });
    let is_member = format!(
        "has(request.userInfo.groups) && request.userInfo.groups.exists(g, g in ['{MEMBERS_GROUP}', '{TOKENS_GROUP}'])"
    );
    let mut all = Vec::new();
    for (kind, name, mut spec) in [
        ("MutatingAdmissionPolicy", "kontiki-clusterset-managed-fields", managed_fields),
        ("ValidatingAdmissionPolicy", "kontiki-clusterset-metadata", metadata),
        ("ValidatingAdmissionPolicy", "kontiki-clusterset-exports", exports),
        ("ValidatingAdmissionPolicy", "kontiki-clusterset-certificates", certificates),
        ("ValidatingAdmissionPolicy", "kontiki-clusterset-join-requests", requests),
    ] {
        spec["matchConditions"] = json!([{"name": "member", "expression": is_member}]);
        let mut binding = json!({"policyName": name});
        if spec.get("validations").is_some() {
            binding["validationActions"] = json!(["Deny"]);
        }
        for (kind, spec) in [(kind.to_owned(), spec), (format!("{kind}Binding"), binding)] {
            all.push(json!({"apiVersion": ADMISSION_VERSION, "kind": kind, "metadata": {"name": name}, "spec": spec}));
        }
    }
    all
}
