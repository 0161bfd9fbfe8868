//! PersistentVolumes, PersistentVolumeClaims, StorageClasses and VolumeAttributesClasses.
//!
//! Rules and messages follow `pkg/apis/core/validation` and `pkg/apis/storage/validation` (v1.36).

use api::status::Cause;
use serde_json::{Value, json};

use super::{
    Context, Strategy, claim_spec, pod_rules,
    rules::{IMMUTABLE, entries, immutable, items, one_of, quantities, quantity, round_up, same, text},
    warnings,
};
use crate::tree::{copy, items_mut, set, set_default, take};

/// The PersistentVolume strategy.
pub(crate) struct PersistentVolume;
/// The PersistentVolumeClaim strategy.
pub(crate) struct PersistentVolumeClaim;
/// The StorageClass strategy.
pub(crate) struct StorageClass;
/// The VolumeAttributesClass strategy.
pub(crate) struct VolumeAttributesClass;

/// The annotation that identifies which copy of a local volume's data is current. Its value increases
/// whenever the volume switches to a new copy.
const EPOCH: &str = "volumes.kontiki.io/epoch";

/// The PersistentVolume spec fields that are not volume sources.
const NO_SOURCES: [&str; 9] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];

fn sources(volume: &Value) -> impl Iterator<Item = (&String, &Value)> {
    entries(volume.get("spec")).filter(|(field, _)| !NO_SOURCES.contains(&field.as_str()))
}

/// Deprecated node labels and their successors.
const BETA_LABELS: [(&str, &str); 5] = [
    ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
    ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
    ("beta.kubernetes.io/os", "kubernetes.io/os"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
];

/// Whether a node affinity is unchanged, except that deprecated labels may be replaced by their successors.
fn is_same_affinity(old: &Value, new: &Value) -> bool {
    const TERMS: &str = "/required/nodeSelectorTerms";
    let mut renamed = old.clone();
    for (before, after) in items_mut(&mut renamed, TERMS).zip(items(new.pointer(TERMS))) {
        for (before, after) in
            items_mut(before, "/matchExpressions").zip(items(after.get("matchExpressions")))
        {
            if BETA_LABELS.iter().any(|(beta, stable)| before["key"] == *beta && after["key"] == *stable) {
                copy(after, before, &["key"]);
            }
        }
    }
    renamed == *new
}

impl Strategy for PersistentVolume {
    fn defaults(&self, object: &mut Value) {
        set_default(object, &["spec", "persistentVolumeReclaimPolicy"], "Retain");
        set_default(object, &["spec", "volumeMode"], "Filesystem");
        round_up(object.pointer_mut("/spec/capacity"));
        if object.pointer("/spec/hostPath").is_some_and(Value::is_object) {
            set_default(object, &["spec", "hostPath", "type"], "");
        }
    }

    fn status_defaults(&self, object: &mut Value) {
        set_default(object, &["status", "phase"], "Pending");
    }

    fn prepare_create(&self, context: Context<'_>, object: &mut Value) {
        set(object, &["status"], json!({"phase": "Pending", "lastPhaseTransitionTime": context.now}));
    }

    fn prepare_status(&self, context: Context<'_>, old: &Value, new: &mut Value) {
        const TIME: &str = "lastPhaseTransitionTime";
        if new["status"][TIME].is_null() {
            copy(old, new, &["status", TIME]);
        }
        let is_same = |field: &str| old["status"][field] == new["status"][field];
        if is_same(TIME) && !is_same("phase") {
            set(new, &["status", TIME], context.now);
        }
    }

    fn warnings(&self, _: Option<&Value>, new: &Value) -> Vec<String> {
        warnings::of_volume(new)
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let spec = object.get("spec").unwrap_or(&Value::Null);
        if items(spec.get("accessModes")).next().is_none() {
            causes.push(Cause::required("spec.accessModes", ""));
        }
        claim_spec::access_modes("spec.accessModes", spec, causes);
        let capacity = spec.get("capacity");
        if entries(capacity).next().is_none() {
            causes.push(Cause::required("spec.capacity", ""));
        }
        if entries(capacity).count() != 1 || entries(capacity).any(|(name, _)| name != "storage") {
            let bad_value = capacity.unwrap_or(&Value::Null);
            causes.push(Cause::not_supported("spec.capacity", bad_value, &["storage"]));
        }
        quantities("spec.capacity", capacity, causes);
        for (name, amount) in
            entries(capacity).filter(|(_, amount)| quantity(amount).is_some_and(|q| q.is_zero()))
        {
            causes.push(Cause::invalid(
                format!("spec.capacity[{name}]"),
                amount,
                "must be greater than zero",
            ));
        }
        let policy = spec.get("persistentVolumeReclaimPolicy");
        one_of("spec.persistentVolumeReclaimPolicy", policy, &["Delete", "Recycle", "Retain"], causes);
        if let Some(selector) = spec.pointer("/nodeAffinity/required") {
            pod_rules::node_selector("spec.nodeAffinity.required", selector, causes);
        } else if spec.get("local").is_some() {
            causes.push(Cause::required("spec.nodeAffinity", "Local volume requires node affinity"));
        }
        let mut found = sources(object);
        if found.next().is_none() {
            causes.push(Cause::required("spec", "must specify a volume type"));
        }
        for (kind, _) in found {
            let why = "may not specify more than 1 volume type";
            causes.push(Cause::forbidden(format!("spec.{kind}"), why));
        }
        if text(spec, "/hostPath/path") == "/" && text(spec, "/persistentVolumeReclaimPolicy") == "Recycle" {
            let why = "may not be 'recycle' for a hostPath mount of '/'";
            causes.push(Cause::forbidden("spec.persistentVolumeReclaimPolicy", why));
        }
        claim_spec::class("spec.storageClassName", spec, "storageClassName", causes);
        if let Some(class) = spec.get("volumeAttributesClassName") {
            super::rules::dns_subdomain("spec.volumeAttributesClassName", class, causes);
            if spec.get("csi").is_none() {
                causes.push(Cause::required(
                    "spec.csi",
                    "has to be specified when using volumeAttributesClassName",
                ));
            }
        }
        one_of("spec.volumeMode", spec.get("volumeMode"), &["Block", "Filesystem"], causes);
        const OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";
        const TYPES: &str = "awsElasticBlockStore azureDisk azureFile cephfs cinder gcePersistentDisk glusterfs \
            iscsi nfs photonPersistentDisk quobyte rbd vsphereVolume";
        let is_allowed = TYPES.split(' ').any(|kind| object["spec"].get(kind).is_some());
        if !is_allowed && object["metadata"]["annotations"].get(OPTIONS).is_some() {
            let why = "may not specify mount options for this volume type";
            causes.push(Cause::forbidden(format!("metadata.annotations.{OPTIONS}"), why));
        }
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        // Unlike upstream, a local volume can switch to a newer copy on another node. It can never switch
        // back.
        let has_moved = local_epoch(new) > local_epoch(old);
        if local_epoch(new) < local_epoch(old) {
            causes.push(Cause::forbidden(format!("metadata.annotations[{EPOCH}]"), "may not decrease"));
        }
        let kept = |volume: &Value| {
            let mut volume = volume.clone();
            if has_moved {
                take(&mut volume, &["spec", "local", "path"]);
            }
            if old.pointer("/spec/csi/controllerExpandSecretRef").is_none() {
                take(&mut volume, &["spec", "csi", "controllerExpandSecretRef"]);
            }
            sources(&volume).map(|(kind, source)| (kind.clone(), source.clone())).collect::<Vec<_>>()
        };
        if kept(old) != kept(new) {
            let why = "spec.persistentvolumesource is immutable after creation";
            causes.push(Cause::forbidden("spec.persistentvolumesource", why));
        }
        immutable("volumeMode", "/spec/volumeMode", old, new, causes);
        let class = "/spec/volumeAttributesClassName";
        if old.pointer(class).is_some() && new.pointer(class).is_none() {
            causes.push(Cause::forbidden(
                "spec.volumeAttributesClassName",
                "update from non-nil value to nil is forbidden",
            ));
        }
        let affinity = "/spec/nodeAffinity";
        if !has_moved
            && old.pointer(affinity).is_some_and(|old| !is_same_affinity(old, &new["spec"]["nodeAffinity"]))
        {
            let bad_value = new.pointer(affinity).unwrap_or(&Value::Null);
            causes.push(Cause::invalid("nodeAffinity", bad_value, IMMUTABLE));
        }
    }
}

fn local_epoch(volume: &Value) -> u64 {
    let epoch =
        volume["metadata"]["annotations"][EPOCH].as_str().filter(|_| volume["spec"]["local"].is_object());
    epoch.and_then(|epoch| epoch.parse().ok()).unwrap_or(0)
}

impl Strategy for PersistentVolumeClaim {
    fn defaults(&self, object: &mut Value) {
        set_default(object, &["spec", "volumeMode"], "Filesystem");
        claim_spec::round_up_claim(object);
    }

    fn status_defaults(&self, object: &mut Value) {
        set_default(object, &["status", "phase"], "Pending");
        round_up(object.pointer_mut("/status/allocatedResources"));
        round_up(object.pointer_mut("/status/capacity"));
    }

    fn prepare_create(&self, _: Context<'_>, object: &mut Value) {
        set(object, &["status"], json!({"phase": "Pending"}));
        drop_unknown_source(object);
        mirror_sources(object);
    }

    fn prepare_update(&self, _: Context<'_>, old: &Value, new: &mut Value) {
        if ["dataSource", "dataSourceRef"].iter().all(|field| old["spec"][field].is_null()) {
            drop_unknown_source(new);
        }
        mirror_sources(new);
    }

    fn warnings(&self, _: Option<&Value>, new: &Value) -> Vec<String> {
        let mut messages = warnings::of_annotations("", new, &[warnings::CLASS_ANNOTATION]);
        warnings::of_claim("spec", &new["spec"], &mut messages);
        messages
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        claim_spec::validate("spec", object.get("spec"), causes);
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        let (key, _) = warnings::CLASS_ANNOTATION;
        let [before, after] = [old, new].map(|claim| api::meta::annotation(claim, key).unwrap_or(""));
        // The legacy annotation may be replaced by `storageClassName` with the same value.
        let is_moved = after.is_empty()
            && old["spec"]["storageClassName"].is_null()
            && new["spec"]["storageClassName"] == before;
        if before != after && !is_moved {
            causes.push(Cause::invalid(format!("metadata.annotations.{key}"), &after.into(), IMMUTABLE));
        }
        immutable("volumeMode", "/spec/volumeMode", old, new, causes);
        let is_bound = text(new, "/status/phase") == "Bound";
        let kept = |object: &Value| {
            let mut spec = object.get("spec").cloned().unwrap_or_default();
            if is_bound {
                take(&mut spec, &["resources", "requests", "storage"]);
                take(&mut spec, &["volumeAttributesClassName"]);
            }
            // The binder may set `volumeName` once.
            if text(old, "/spec/volumeName").is_empty() {
                take(&mut spec, &["volumeName"]);
            }
            // A class may be assigned retroactively to a claim without one, unless its annotation names another.
            if old["spec"]["storageClassName"].is_null()
                && api::meta::annotation(old, key)
                    .is_none_or(|class| new["spec"]["storageClassName"] == class)
            {
                take(&mut spec, &["storageClassName"]);
            }
            spec
        };
        if !same(Some(&kept(old)), Some(&kept(new))) {
            let why = "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
            causes.push(Cause::forbidden("spec", why));
        }
        let storage =
            |object: &Value, pointer: &str| object.pointer(pointer).and_then(quantity).unwrap_or_default();
        let requested = |object: &Value| storage(object, "/spec/resources/requests/storage");
        // A PVC's storage request may be reduced to recover from a failed expansion, but must stay above the
        // current capacity, because a volume cannot shrink.
        if requested(new) < requested(old) && requested(new) <= storage(old, "/status/capacity/storage") {
            let why = "field can not be less than status.capacity";
            causes.push(Cause::forbidden("spec.resources.requests.storage", why));
        }
        let class = |object: &Value| {
            object.pointer("/spec/volumeAttributesClassName").and_then(Value::as_str).map(str::to_owned)
        };
        if class(old) != class(new) && old.pointer("/status/currentVolumeAttributesClassName").is_some() {
            let to = match class(new).as_deref() {
                None => "nil",
                Some("") => "empty string",
                Some(_) => return,
            };
            let why = format!(
                "update to {to} is forbidden when status.currentVolumeAttributesClassName is not nil"
            );
            causes.push(Cause::forbidden("spec.volumeAttributesClassName", &why));
        }
    }
}

/// Drops `dataSource` if it is neither a claim nor a snapshot, unless `dataSourceRef` is set.
fn drop_unknown_source(object: &mut Value) {
    let source = &object["spec"]["dataSource"];
    let is_known = matches!(
        (text(source, "/apiGroup"), text(source, "/kind")),
        ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot")
    );
    if !is_known && object.pointer("/spec/dataSourceRef").is_none() {
        take(object, &["spec", "dataSource"]);
    }
}

/// Keeps `dataSource` and `dataSourceRef` in sync, unless the source is in another namespace.
fn mirror_sources(object: &mut Value) {
    let source = |field: &str| object.pointer(&format!("/spec/{field}")).cloned();
    match (source("dataSource"), source("dataSourceRef")) {
        (Some(old), None) => set(object, &["spec", "dataSourceRef"], old),
        (None, Some(mut new)) if text(&new, "/namespace").is_empty() => {
            take(&mut new, &["namespace"]);
            set(object, &["spec", "dataSource"], new);
        }
        _ => {}
    }
}

impl Strategy for StorageClass {
    fn warnings(&self, _: Option<&Value>, new: &Value) -> Vec<String> {
        warnings::of_node_labels(new, &["allowedTopologies.*.matchLabelExpressions.*.key"])
    }

    fn defaults(&self, object: &mut Value) {
        set_default(object, &["reclaimPolicy"], "Delete");
        set_default(object, &["volumeBindingMode"], "Immediate");
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        driver_and_parameters("provisioner", object, causes);
        one_of(
            "reclaimPolicy",
            object.get("reclaimPolicy").filter(|policy| *policy != ""),
            &["Delete", "Retain"],
            causes,
        );
        let modes = ["Immediate", "WaitForFirstConsumer"];
        one_of("volumeBindingMode", object.get("volumeBindingMode"), &modes, causes);
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        for field in ["parameters", "provisioner", "reclaimPolicy", "volumeBindingMode"] {
            immutable(field, &format!("/{field}"), old, new, causes);
        }
    }
}

impl Strategy for VolumeAttributesClass {
    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        driver_and_parameters("driverName", object, causes);
        if entries(object.get("parameters")).next().is_none() {
            causes.push(Cause::required("parameters", "must contain at least one key/value pair"));
        }
    }

    /// The class is immutable, because changes would not propagate to existing volumes.
    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        for field in ["driverName", "parameters"].into_iter().filter(|field| old[field] != new[field]) {
            causes.push(Cause::forbidden(field, &format!("updates to {field} are forbidden.")));
        }
    }
}

/// Validates a class's driver name in `field`, and its parameters.
fn driver_and_parameters(field: &str, object: &Value, causes: &mut Vec<Cause>) {
    const PARAMETERS_MAX: usize = 512;
    const PARAMETER_BYTES_MAX: usize = 256 * 1024;
    match text(&object[field], "") {
        "" => causes.push(Cause::required(field, "")),
        name => super::rules::qualified_name(field, &name.to_lowercase(), causes),
    }
    let parameters: Vec<_> = entries(object.get("parameters")).collect();
    if parameters.len() > PARAMETERS_MAX {
        causes.push(Cause::too_long("parameters", PARAMETERS_MAX));
    }
    if parameters.iter().any(|(name, _)| name.is_empty()) {
        causes.push(Cause::invalid("parameters", &"".into(), "field can not be empty."));
    }
    let bytes: usize = parameters.iter().map(|(name, v)| name.len() + v.as_str().map_or(0, str::len)).sum();
    if bytes > PARAMETER_BYTES_MAX {
        causes.push(Cause::too_long("parameters", PARAMETER_BYTES_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(causes: &[Cause]) -> Vec<String> {
        causes.iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect()
    }

    #[test]
    fn a_local_volume_changes_its_node_only_with_a_higher_epoch() {
        for (source, epoch, node, faults) in [
            ("local", "6", "b", 0),
            ("local", "5", "b", 2),
            ("local", "4", "a", 1),
            ("hostPath", "6", "b", 2),
        ] {
            let volume = |epoch: &str, node: &str| json!({"metadata": {"annotations": {EPOCH: epoch}}, "spec": {source: {"path": node}, "nodeAffinity": node}});
            let mut causes = Vec::new();
            PersistentVolume.validate_update(&volume("5", "a"), &volume(epoch, node), &mut causes);
            assert_eq!(causes.len(), faults, "{source} {epoch}");
        }
    }

    #[test]
    fn a_claim_can_expand_and_reduce_a_pending_expansion() {
        let claim = |requested: &str, phase: &str, more: Value| {
            let mut spec =
                json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": requested}}});
            for (field, value) in entries(Some(&more)) {
                spec[field] = value.clone();
            }
            json!({"spec": spec, "status": {"phase": phase, "capacity": {"storage": "2Gi"}}})
        };
        let bound = claim("4Gi", "Bound", json!({}));
        let size = "spec.resources.requests.storage: Forbidden: field can not be less than status.capacity";
        for (old, new, fault) in [
            (&bound, claim("5Gi", "Bound", json!({})), ""),
            (&bound, claim("3Gi", "Bound", json!({})), ""),
            (&bound, claim("2Gi", "Bound", json!({})), size),
            (&bound, claim("4Gi", "Bound", json!({"volumeName": "v", "storageClassName": "c"})), ""),
            (&bound, claim("4Gi", "Bound", json!({"accessModes": []})), "spec: Forbidden: spec is immutable"),
            (
                &claim("4Gi", "Pending", json!({})),
                claim("5Gi", "Pending", json!({})),
                "spec: Forbidden: spec is immutable",
            ),
        ] {
            let mut causes = Vec::new();
            PersistentVolumeClaim.validate_update(old, &new, &mut causes);
            let found = reported(&causes);
            assert!(
                found.len() == usize::from(!fault.is_empty()) && found.concat().starts_with(fault),
                "{new}: {found:?}"
            );
        }
    }

    #[test]
    fn a_volume_has_one_source_and_keeps_it() {
        let volume = |source: Value| {
            let mut spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}});
            for (field, value) in entries(Some(&source)) {
                spec[field] = value.clone();
            }
            json!({ "spec": spec })
        };
        for (source, fault) in [
            (json!({"hostPath": {"path": "/a"}}), ""),
            (json!({}), "spec: Required value: must specify a volume type"),
            (
                json!({"hostPath": {"path": "/a"}, "nfs": {}}),
                "spec.nfs: Forbidden: may not specify more than 1 volume type",
            ),
            (
                json!({"local": {"path": "/a"}}),
                "spec.nodeAffinity: Required value: Local volume requires node affinity",
            ),
        ] {
            let mut causes = Vec::new();
            PersistentVolume.validate(&volume(source), &mut causes);
            assert_eq!(reported(&causes).join("; "), fault);
        }
        let (a, b) =
            (volume(json!({"hostPath": {"path": "/a"}})), volume(json!({"hostPath": {"path": "/b"}})));
        let mut causes = Vec::new();
        PersistentVolume.validate_update(&a, &b, &mut causes);
        assert_eq!(causes.len(), 1);
    }
}
