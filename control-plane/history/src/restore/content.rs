//! Decides which fields of an old object are restored and which keep their current values. Performs no I/O.

use api::{GroupResource, Status, meta, protected::Write};
use serde_json::{Value, json};

use crate::selection::is_core;

/// Fields that the API server and controllers maintain on every object.
const ASSIGNED: [&[&str]; 11] = [
    &["status"],
    &["metadata", "uid"],
    &["metadata", "resourceVersion"],
    &["metadata", "generation"],
    &["metadata", "creationTimestamp"],
    &["metadata", "managedFields"],
    &["metadata", "finalizers"],
    &["metadata", "ownerReferences"],
    &["metadata", "deletionTimestamp"],
    &["metadata", "deletionGracePeriodSeconds"],
    &["metadata", "annotations", "deployment.kubernetes.io/revision"],
];

/// Job fields derived from the Job's UID.
const JOB_FIELDS: [&[&str]; 5] = [
    &["spec", "selector"],
    &["spec", "template", "metadata", "labels", "controller-uid"],
    &["spec", "template", "metadata", "labels", "batch.kubernetes.io/controller-uid"],
    &["metadata", "labels", "controller-uid"],
    &["metadata", "labels", "batch.kubernetes.io/controller-uid"],
];

const POD_FIELDS: [&[&str]; 2] = [&["spec", "nodeName"], &["spec", "ephemeralContainers"]];

/// The fields of a service account token Secret that must be generated again, because the token contains the
/// UID of its ServiceAccount.
const TOKEN_FIELDS: [&[&str]; 2] =
    [&["data"], &["metadata", "annotations", "kubernetes.io/service-account.uid"]];

const BINDING: [&[&str]; 2] = [
    &["metadata", "annotations", "pv.kubernetes.io/bind-completed"],
    &["metadata", "annotations", "pv.kubernetes.io/bound-by-controller"],
];

/// Fields that tie a claim to its volume.
const PROVISIONING: [&[&str]; 4] = [
    &["spec", "volumeName"],
    &["metadata", "annotations", "volume.kubernetes.io/selected-node"],
    &["metadata", "annotations", "volume.kubernetes.io/storage-provisioner"],
    &["metadata", "annotations", "volume.beta.kubernetes.io/storage-provisioner"],
];

/// Fields of a local volume that follow its data through moves and expansions.
const LOCAL_DATA: [&[&str]; 3] = [&["spec", "nodeAffinity"], &["spec", "local"], &["spec", "capacity"]];

/// The hub's part of a placed Deployment, which only its Placement may change.
const PLACEMENT: [&[&str]; 2] = [
    &["metadata", "annotations", "multicluster.kontiki.io/local-replicas"],
    &["metadata", "annotations", "multicluster.kontiki.io/placed-by"],
];

const ADDRESSES: [&[&str]; 2] = [&["spec", "clusterIP"], &["spec", "clusterIPs"]];

const DERIVED: [&str; 5] =
    ["pods", "replicasets.apps", "controllerrevisions.apps", "endpoints", "endpointslices.discovery.k8s.io"];

pub fn owners(object: &Value) -> impl Iterator<Item = &Value> {
    object["metadata"]["ownerReferences"].as_array().into_iter().flatten()
}

pub fn owner_uids(object: &Value) -> impl Iterator<Item = &str> {
    owners(object).filter_map(|owner| owner["uid"].as_str())
}

/// Returns the object's controller reference.
pub fn controller(object: &Value) -> Option<&Value> {
    owners(object).find(|owner| owner["controller"] == true)
}

pub fn is_claims(resource: &GroupResource) -> bool {
    is_core(resource, "persistentvolumeclaims")
}

/// Whether the object holds state that no controller can recreate: data, or a password for that data.
pub fn holds_state(resource: &GroupResource, object: &Value) -> bool {
    (is_claims(resource) || is_core(resource, "secrets"))
        && controller(object).is_none_or(|owner| owner["kind"] != "Pod")
}

/// Returns whether deleting the object erases data. Ephemeral volume claims do not count, because they last
/// only as long as their pod.
pub fn holds_data(resource: &GroupResource, object: &Value) -> bool {
    (is_claims(resource) && holds_state(resource, object))
        || is_core(resource, "persistentvolumes")
        || (resource.group.ends_with("snapshot.storage.k8s.io") && !resource.resource.ends_with("classes"))
}

/// Whether creating the object takes a volume snapshot, as opposed to importing an existing one.
pub fn takes_snapshot(resource: &GroupResource, object: &Value) -> bool {
    let sources = ["persistentVolumeClaimName", "selector", "volumeHandle", "volumeHandles"];
    resource.group.ends_with("snapshot.storage.k8s.io")
        && sources.iter().any(|source| !object["spec"]["source"][source].is_null())
}

/// Whether the object is a request that machines carry out once. Its spec is valid only with its own status,
/// and after the checks of the command that wrote it.
pub fn is_operation(resource: &GroupResource) -> bool {
    resource.group == "kontiki.io"
        && ["upgrades", "volumeoperations", "volumetasks"].contains(&resource.resource.as_str())
}

/// Whether a controller routinely creates and replaces the object. Reports omit such objects.
pub fn is_derived(resource: &GroupResource, object: &Value) -> bool {
    controller(object)
        .is_some_and(|owner| owner["kind"] == "Pod" || DERIVED.contains(&resource.to_string().as_str()))
}

/// Whether the object is a ReplicaSet that is not known to be scaled to zero.
pub fn is_active_replica_set(resource: &GroupResource, object: &Value) -> bool {
    resource.to_string() == "replicasets.apps" && object["spec"]["replicas"] != 0
}

/// Returns the release name if the object is a Helm release record.
pub fn helm_release(object: &Value) -> Option<&str> {
    meta::label(object, "name").filter(|_| meta::name(object).starts_with("sh.helm.release."))
}

/// Extracts the metadata fields that the garbage collector reads.
pub fn outline(object: &Value) -> Value {
    let mut outline = json!({});
    for field in ["uid", "ownerReferences", "deletionTimestamp"] {
        put(&mut outline, &["metadata", field], object["metadata"].get(field));
    }
    outline
}

/// Whether the object is a Job, or a pod that is not restarted after it succeeds.
pub fn runs_once(resource: &GroupResource, object: &Value) -> bool {
    resource.to_string() == "jobs.batch"
        || (is_core(resource, "pods") && object["spec"]["restartPolicy"] != "Always")
}

/// Whether the object is a Job or pod that has succeeded or failed.
pub fn has_finished(resource: &GroupResource, object: &Value) -> bool {
    let status = &object["status"];
    match resource.to_string().as_str() {
        "pods" => status["phase"] == "Succeeded" || status["phase"] == "Failed",
        "jobs.batch" => status["conditions"].as_array().into_iter().flatten().any(|condition| {
            matches!(
                condition["type"].as_str(),
                Some("Complete" | "Failed" | "SuccessCriteriaMet" | "FailureTarget")
            ) && condition["status"] == "True"
        }),
        _ => false,
    }
}

/// Returns the volume name if the object is a claim that has one.
pub fn volume<'a>(resource: &GroupResource, object: &'a Value) -> Option<&'a str> {
    object["spec"]["volumeName"].as_str().filter(|name| is_claims(resource) && !name.is_empty())
}

/// Returns the fields that the cluster assigns when the object is created.
fn server_assigned_fields(resource: &GroupResource, object: &Value) -> Vec<&'static [&'static str]> {
    let of_kind: &[&'static [&'static str]] = match resource.to_string().as_str() {
        "jobs.batch" if object["spec"]["manualSelector"] != true => &JOB_FIELDS,
        "pods" => &POD_FIELDS,
        "secrets" if object["type"] == "kubernetes.io/service-account-token" => &TOKEN_FIELDS,
        "persistentvolumeclaims" => &BINDING,
        _ => &[],
    };
    ASSIGNED.iter().chain(of_kind).copied().collect()
}

/// Prepares an old object for re-creation by removing its owner references and the fields that the cluster
/// assigns, such as the UID and status.
pub fn for_create(resource: &GroupResource, then: &Value) -> Value {
    let mut object = then.clone();
    for path in server_assigned_fields(resource, then) {
        put(&mut object, path, None);
    }
    restore_managers(&mut object, then, &Value::Null);
    object
}

/// Builds the object for a rollback update: the old content, with the current values of the fields that the
/// cluster assigns.
pub fn for_update(resource: &GroupResource, then: &Value, now: &Value) -> Value {
    let mut kept = server_assigned_fields(resource, then);
    let has_address = |service: &Value| service["spec"]["type"] != "ExternalName";
    match resource.to_string().as_str() {
        "services" if has_address(then) && has_address(now) => kept.extend(ADDRESSES),
        "deployments.apps" => kept.extend(PLACEMENT),
        // A PVC cannot shrink, so keep its current spec.
        "persistentvolumeclaims" => {
            kept.extend(PROVISIONING);
            kept.push(&["spec"]);
        }
        "persistentvolumes" => {
            kept.push(&["spec", "claimRef"]);
            if is_local_volume(now) {
                kept.extend(LOCAL_DATA);
            }
        }
        _ => {}
    }
    let mut object = then.clone();
    for path in kept {
        put(&mut object, path, path.iter().try_fold(now, |parent, key| parent.get(*key)));
    }
    let write = Write {
        resource: (resource.group.as_str(), resource.resource.as_str()),
        subresource: "",
        old: Some(now),
        new: then,
    };
    for key in write.state_keys() {
        for field in ["labels", "annotations"] {
            put(&mut object, &["metadata", field, key], now["metadata"][field].get(key));
        }
    }
    restore_managers(&mut object, then, now);
    object
}

/// Restores the earlier field managers, so that the next server-side apply can change and remove their
/// fields. The status is not restored, so it keeps its current managers.
fn restore_managers(object: &mut Value, then: &Value, now: &Value) {
    let entries = |state: &Value, of_status: bool| -> Vec<Value> {
        let all = state["metadata"]["managedFields"].as_array().into_iter().flatten();
        all.filter(|entry| (entry["subresource"] == "status") == of_status).cloned().collect()
    };
    let managers = [entries(then, false), entries(now, true)].concat();
    if !managers.is_empty() {
        object["metadata"]["managedFields"] = managers.into();
    }
}

/// Sets or removes a field.
fn put(object: &mut Value, path: &[&str], value: Option<&Value>) {
    let (Some((key, rest)), Some(fields)) = (path.split_first(), object.as_object_mut()) else { return };
    match (rest, value) {
        ([], None) => drop(fields.remove(*key)),
        ([], Some(value)) => drop(fields.insert((*key).to_owned(), value.clone())),
        (_, Some(_)) => put(fields.entry(*key).or_insert_with(|| json!({})), rest, value),
        (_, None) => {
            let Some(child) = fields.get_mut(*key) else { return };
            let is_empty = |value: &Value| value.as_object().is_some_and(|fields| fields.is_empty());
            let was_empty = is_empty(child);
            put(child, rest, None);
            if !was_empty && is_empty(child) {
                fields.remove(*key);
            }
        }
    }
}

/// Clears the cluster IP or node port that the server rejected, so that it allocates a new one. Returns a
/// note for the report, or `None` if the Service was rejected for another reason.
pub fn clear_rejected_address(service: &mut Value, refusal: &Status) -> Option<String> {
    let field = refusal.details.as_ref()?.causes.iter().map(|cause| cause.field.as_str()).find(|field| {
        field.starts_with("spec.clusterIP")
            || field.ends_with(".nodePort")
            || *field == "spec.healthCheckNodePort"
    })?;
    if field.starts_with("spec.clusterIP") {
        let address = service["spec"]["clusterIP"].as_str().filter(|address| *address != "None")?.to_owned();
        for path in ADDRESSES {
            put(service, path, None);
        }
        return Some(format!("its address {address} is no longer free, so a new one is allocated"));
    }
    let pointer = format!("/{}", field.replace(['.', '['], "/").replace(']', ""));
    let (parent, key) = pointer.rsplit_once('/')?;
    let port = service.pointer_mut(parent)?.as_object_mut()?.remove(key)?;
    Some(format!("its node port {port} is no longer free, so a new one is allocated"))
}

/// How a recreated claim rebinds to its old volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rebinding {
    /// The volume is available or reserved for this claim, so controllers bind the two.
    Automatic,
    /// The volume still references the old claim's UID. The user who requested the restore needs `patch`
    /// permission on the volume to clear it.
    ByCaller,
    /// The volume no longer exists or is bound to another claim.
    Impossible,
}

/// Decides how `claim` can rebind to `volume`. `namespace` is the claim's current Namespace. If it is newer
/// than the volume, it may belong to another tenant and does not get the volume automatically.
pub fn rebinding(claim: &Value, volume: Option<&Value>, namespace: Option<&Value>) -> Rebinding {
    let Some(volume) = volume.filter(|volume| !meta::is_terminating(volume)) else {
        return Rebinding::Impossible;
    };
    let reference = &volume["spec"]["claimRef"];
    if reference.is_null() {
        return Rebinding::Automatic;
    }
    if !names(volume, claim) {
        return Rebinding::Impossible;
    }
    let created_at = |object: &Value| object["metadata"]["creationTimestamp"].as_str().map(str::to_owned);
    let waits = is_local_volume(volume)
        && volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
        && namespace.is_some_and(|namespace| created_at(namespace) <= created_at(volume));
    if waits || reference["uid"].is_null() { Rebinding::Automatic } else { Rebinding::ByCaller }
}

/// Whether the built-in provisioner manages a PersistentVolume.
pub fn is_local_volume(volume: &Value) -> bool {
    meta::annotation(volume, "pv.kubernetes.io/provisioned-by") == Some("kontiki.io/local")
}

/// Whether the volume belonged to a claim of this name, and its data outlasts its deletion.
pub fn is_recoverable_by(volume: &Value, claim: &Value) -> bool {
    is_local_volume(volume)
        && meta::annotation(volume, "kontiki.io/ephemeral").is_none()
        && names(volume, claim)
}

fn names(volume: &Value, claim: &Value) -> bool {
    let reference = &volume["spec"]["claimRef"];
    reference["namespace"] == meta::namespace(claim) && reference["name"] == meta::name(claim)
}

/// Makes a volume available to the next claim with the name of its previous one.
pub fn forget_claim_uid(volume: &mut Value) {
    for field in ["uid", "resourceVersion"] {
        put(volume, &["spec", "claimRef", field], None);
    }
}

/// Returns the claim without the fields that controllers set when binding it.
pub fn unbound(claim: &Value) -> Value {
    let mut claim = claim.clone();
    for path in BINDING.into_iter().chain(PROVISIONING) {
        put(&mut claim, path, None);
    }
    claim
}

/// Clears the claim's volume so that a new one is provisioned.
pub fn forget_volume(claim: &mut Value) {
    for path in PROVISIONING {
        put(claim, path, None);
    }
}

#[cfg(test)]
mod tests {
    use api::status::Cause;

    use super::*;
    use crate::selection::resource;

    #[test]
    fn a_new_object_drops_the_old_identity() {
        let labels = json!({"app": "a", "controller-uid": "u"});
        let job = json!({"metadata": {"name": "j", "uid": "u", "resourceVersion": "7", "finalizers": ["f"]}, "status": {"active": 1},
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}}}});
        let expected =
            json!({"metadata": {"name": "j"}, "spec": {"template": {"metadata": {"labels": {"app": "a"}}}}});
        assert_eq!(for_create(&resource("batch", "jobs"), &job), expected);
    }

    #[test]
    fn an_update_keeps_identity_status_and_address() {
        let service = |uid: &str, address: &str, port: u16| json!({"metadata": {"uid": uid}, "status": {"of": uid}, "spec": {"clusterIP": address, "ports": [{"port": port}]}});
        let updated = for_update(
            &resource("", "services"),
            &service("old", "10.0.0.1", 80),
            &service("new", "10.0.0.2", 81),
        );
        assert_eq!(updated, service("new", "10.0.0.2", 80));
    }

    #[test]
    fn an_update_keeps_the_share_of_a_placed_deployment() {
        let deployment = |share: &str, replicas: i32| {
            let annotations = json!({"multicluster.kontiki.io/local-replicas": share});
            json!({"metadata": {"annotations": annotations}, "spec": {"replicas": replicas}})
        };
        let updated = for_update(&resource("apps", "deployments"), &deployment("2", 4), &deployment("0", 0));
        assert_eq!(updated, deployment("0", 4));
    }

    #[test]
    fn an_update_keeps_the_node_and_size_of_a_local_volume() {
        let volume = |place: &str, policy: &str| {
            json!({"metadata": {"annotations": {"pv.kubernetes.io/provisioned-by": "kontiki.io/local"}},
                "spec": {"nodeAffinity": place, "local": place, "capacity": place, "persistentVolumeReclaimPolicy": policy}})
        };
        let (then, now) = (volume("old", "Retain"), volume("new", "Delete"));
        assert_eq!(for_update(&resource("", "persistentvolumes"), &then, &now), volume("new", "Retain"));
    }

    #[test]
    fn a_service_releases_only_conflicting_addresses() {
        let mut service = json!({"spec": {"clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1"], "ports": [{"nodePort": 1}, {"nodePort": 2}]}});
        let refusal = |field: &str| {
            Status::invalid("", "Service", "s", vec![Cause::invalid(field, &Value::Null, "taken")])
        };
        assert!(clear_rejected_address(&mut service, &refusal("spec.selector")).is_none());
        assert!(clear_rejected_address(&mut service, &refusal("spec.ports[1].nodePort")).is_some());
        assert!(clear_rejected_address(&mut service, &refusal("spec.clusterIPs")).is_some());
        assert_eq!(service, json!({"spec": {"ports": [{"nodePort": 1}, {}]}}));
        assert!(clear_rejected_address(&mut service, &refusal("spec.clusterIPs")).is_none());
    }

    #[test]
    fn only_a_claims_own_local_volume_is_recreated() {
        let claim = json!({"metadata": {"namespace": "a", "name": "data"}});
        for (namespace, provisioner, ephemeral, expected) in [
            ("a", "kontiki.io/local", None, true),
            ("b", "kontiki.io/local", None, false),
            ("a", "ebs.csi.aws.com", None, false),
            ("a", "kontiki.io/local", Some("true"), false),
        ] {
            let annotations =
                json!({"pv.kubernetes.io/provisioned-by": provisioner, "kontiki.io/ephemeral": ephemeral});
            let volume = json!({"metadata": {"annotations": annotations},
                "spec": {"claimRef": {"namespace": namespace, "name": "data"}}});
            assert_eq!(is_recoverable_by(&volume, &claim), expected, "{volume}");
        }
    }

    #[test]
    fn a_claim_does_not_take_the_volume_of_another_claim() {
        let claim = json!({"metadata": {"namespace": "a", "name": "data"}});
        let of = |namespace: &str, policy: &str, year: &str| {
            let volume = json!({"metadata": {"creationTimestamp": "2026", "annotations": {"pv.kubernetes.io/provisioned-by": "kontiki.io/local"}},
                "spec": {"persistentVolumeReclaimPolicy": policy, "claimRef": {"namespace": namespace, "name": "data", "uid": "u"}}});
            rebinding(&claim, Some(&volume), Some(&json!({"metadata": {"creationTimestamp": year}})))
        };
        assert_eq!(of("a", "Delete", "2025"), Rebinding::Automatic);
        assert_eq!(of("a", "Delete", "2027"), Rebinding::ByCaller);
        assert_eq!(of("a", "Retain", "2025"), Rebinding::ByCaller);
        assert_eq!(of("b", "Delete", "2025"), Rebinding::Impossible);
        assert_eq!(rebinding(&claim, None, None), Rebinding::Impossible);
    }

    #[test]
    fn an_update_restores_settings_but_keeps_the_state_of_components() {
        for (kind, key, is_kept) in [
            ("persistentvolumes", "volumes.kontiki.io/restored", true),
            ("persistentvolumes", "volumes.kontiki.io/hold", true),
            ("persistentvolumes", "kontiki.io/data-created-on", true),
            ("namespaces", "kontiki.io/restore-generation", true),
            ("namespaces", "multicluster.kontiki.io/placed-resources", true),
            ("namespaces", "kubernetes.io/description", false),
            ("pods", "volumes.kontiki.io/freeze-timeout", false),
            ("pods", "volumes.kontiki.io/pre-backup", false),
        ] {
            let [one, two] =
                ["1", "2"].map(|value| json!({"metadata": {"name": "x", "annotations": {key: value}}}));
            let none = json!({"metadata": {"name": "x"}});
            for (then, now) in [(&one, &two), (&one, &none), (&none, &two)] {
                let expected = if is_kept { now } else { then };
                assert_eq!(&for_update(&resource("", kind), then, now), expected, "{key}");
            }
        }
    }
}
