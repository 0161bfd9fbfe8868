//! CSIDrivers, CSINodes and VolumeAttachments. Rules follow `pkg/apis/storage/validation`.

use std::collections::HashSet;

use api::status::Cause;
use serde_json::{Value, json};

use super::{
    Strategy,
    rules::{immutable, items, non_negative, one_of, qualified_name, same, text},
};
use crate::tree::{items_mut, set_default};

/// Maximum length of a CSI node ID in characters.
const NODE_ID_MAX: usize = 256;

pub(crate) struct CsiDriver;

impl Strategy for CsiDriver {
    fn warnings(&self, old: Option<&Value>, new: &Value) -> Vec<String> {
        const WARNING: &str = "spec.serviceAccountTokenInSecrets is unset; if the driver supports it, set it to true to keep tokens out of logged volume attributes";
        let requests = new.pointer("/spec/tokenRequests");
        let is_new = old.is_none_or(|old| old.pointer("/spec/tokenRequests") != requests);
        let is_exposed =
            items(requests).next().is_some() && new["spec"]["serviceAccountTokenInSecrets"].is_null();
        Vec::from_iter((is_new && is_exposed).then(|| WARNING.to_owned()))
    }

    fn defaults(&self, object: &mut Value) {
        let defaults = [
            ("attachRequired", json!(true)),
            ("podInfoOnMount", json!(false)),
            ("storageCapacity", json!(false)),
            ("fsGroupPolicy", json!("ReadWriteOnceWithFSType")),
            ("volumeLifecycleModes", json!(["Persistent"])),
            ("requiresRepublish", json!(false)),
            ("seLinuxMount", json!(false)),
            ("preventPodSchedulingIfMissing", json!(false)),
        ];
        for (field, value) in defaults {
            set_default(object, &["spec", field], value);
        }
        items_mut(object, "/spec/tokenRequests").for_each(|request| set_default(request, &["audience"], ""));
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let spec = |field: &str| object.get("spec").and_then(|spec| spec.get(field));
        let policies = ["File", "None", "ReadWriteOnceWithFSType"];
        one_of("spec.fsGroupPolicy", spec("fsGroupPolicy"), &policies, causes);
        for mode in items(spec("volumeLifecycleModes")) {
            one_of("spec.volumeLifecycleModes", Some(mode), &["Persistent", "Ephemeral"], causes);
        }
        if let Some(in_secrets) = spec("serviceAccountTokenInSecrets")
            && same(spec("tokenRequests"), None)
        {
            let why = "serviceAccountTokenInSecrets is set but no tokenRequests are specified";
            causes.push(Cause::invalid("spec.serviceAccountTokenInSecrets", in_secrets, why));
        }
        let mut audiences = HashSet::new();
        for (at, request) in items(spec("tokenRequests")).enumerate() {
            let path = format!("spec.tokenRequests[{at}]");
            let audience = text(request, "/audience");
            if !audiences.insert(audience) {
                causes.push(Cause::duplicate(format!("{path}.audience"), &json!(audience)));
                continue;
            }
            let Some(seconds) = request.get("expirationSeconds") else { continue };
            let why = match seconds.as_i64() {
                Some(..600) => "may not specify a duration less than 10 minutes",
                Some(4_294_967_297..) => "may not specify a duration larger than 2^32 seconds",
                _ => continue,
            };
            causes.push(Cause::invalid(format!("{path}.expirationSeconds"), seconds, why));
        }
        if let Some(seconds) = spec("nodeAllocatableUpdatePeriodSeconds")
            && seconds.as_i64().is_some_and(|seconds| seconds < 10)
        {
            let why = "must be greater than or equal to 10 seconds";
            causes.push(Cause::invalid("spec.nodeAllocatableUpdatePeriodSeconds", seconds, why));
        }
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        // The misspelled path `attachedRequired` matches upstream.
        immutable("spec.attachedRequired", "/spec/attachRequired", old, new, causes);
        immutable("spec.volumeLifecycleModes", "/spec/volumeLifecycleModes", old, new, causes);
    }
}

pub(crate) struct CsiNode;

impl Strategy for CsiNode {
    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let mut names = HashSet::new();
        for (at, driver) in items(object.pointer("/spec/drivers")).enumerate() {
            let path = |field: &str| format!("spec.drivers[{at}].{field}");
            let (name, id) = (text(driver, "/name"), text(driver, "/nodeID"));
            if !names.insert(name) {
                causes.push(Cause::duplicate(path("name"), &json!(name)));
            }
            if id.is_empty() {
                causes.push(Cause::required(path("nodeID"), ""));
            } else if id.chars().count() > NODE_ID_MAX {
                let why = format!("must be {NODE_ID_MAX} characters or less");
                causes.push(Cause::invalid(path("nodeID"), &json!(id), &why));
            }
            non_negative(&path("allocatable.count"), driver.pointer("/allocatable/count"), causes);
            let mut keys = HashSet::new();
            for key in items(driver.get("topologyKeys")).filter_map(Value::as_str) {
                let path = format!("spec.drivers[{at}]");
                if !keys.insert(key) {
                    causes.push(Cause::duplicate(&path, &json!(key)));
                }
                qualified_name(&path, key, causes);
            }
        }
    }

    /// An existing driver entry is immutable, except for its allocatable volume count.
    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        for before in items(old.pointer("/spec/drivers")) {
            let mut present = items(new.pointer("/spec/drivers"));
            let Some(after) = present.find(|driver| driver["name"] == before["name"]) else { continue };
            if ["nodeID", "topologyKeys"].iter().any(|field| !same(before.get(field), after.get(field))) {
                causes.push(Cause::invalid("spec.drivers", after, "field is immutable"));
            }
        }
    }
}

pub(crate) struct VolumeAttachment;

impl Strategy for VolumeAttachment {
    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let has = |field: &str| {
            object.pointer(&format!("/spec/source/{field}")).is_some_and(|value| !value.is_null())
        };
        let why = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
        match (has("inlineVolumeSpec"), has("persistentVolumeName")) {
            (false, false) => causes.push(Cause::required("spec.source", why)),
            (true, true) => causes.push(Cause::forbidden("spec.source", why)),
            (true, false) if !has("inlineVolumeSpec/csi") => {
                causes.push(Cause::required(
                    "spec.source.inlineVolumeSpec.csi",
                    "has to be specified in the context of inline volumes",
                ));
            }
            (true, false) => inline_volume(&object["spec"]["source"]["inlineVolumeSpec"], causes),
            (false, true) => {}
        }
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        immutable("spec", "/spec", old, new, causes);
    }
}

/// Validates the spec of a volume that has no PersistentVolume, and so no claim, class or life cycle.
fn inline_volume(spec: &Value, causes: &mut Vec<Cause>) {
    let path = |field: &str| format!("spec.source.inlineVolumeSpec.{field}");
    if same(spec.get("accessModes"), None) {
        causes.push(Cause::required(path("accessModes"), ""));
    }
    super::claim_spec::access_modes(&path("accessModes"), spec, causes);
    for field in ["capacity", "claimRef", "nodeAffinity", "storageClassName"] {
        if spec.get(field).is_some() {
            causes
                .push(Cause::forbidden(path(field), "may not be specified in the context of inline volumes"));
        }
    }
    for (field, value) in [("persistentVolumeReclaimPolicy", "Retain"), ("volumeMode", "Filesystem")] {
        one_of(&path(field), spec.get(field), &[value], causes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(strategy: &dyn Strategy, object: Value) -> Vec<String> {
        let mut causes = Vec::new();
        strategy.validate(&object, &mut causes);
        causes.into_iter().map(|cause| cause.field).collect()
    }

    #[test]
    fn csi_drivers_are_defaulted_and_validated() {
        let mut driver = json!({"metadata": {"name": "d"}, "spec": {"podInfoOnMount": true}});
        CsiDriver.defaults(&mut driver);
        let spec = &driver["spec"];
        assert_eq!((&spec["attachRequired"], &spec["podInfoOnMount"]), (&json!(true), &json!(true)));
        assert_eq!(spec["volumeLifecycleModes"], json!(["Persistent"]));
        assert!(faults(&CsiDriver, driver.clone()).is_empty());
        let mut other = driver.clone();
        other["spec"]["attachRequired"] = json!(false);
        other["spec"]["fsGroupPolicy"] = json!("File");
        let mut causes = Vec::new();
        CsiDriver.validate_update(&driver, &other, &mut causes);
        assert_eq!(causes.len(), 1, "{causes:?}");
        let wrong = json!({"spec": {"fsGroupPolicy": "Any", "volumeLifecycleModes": ["Short"], "tokenRequests": [
            {"audience": "a", "expirationSeconds": 599}, {"audience": "a"}]}});
        let fields = [
            "spec.fsGroupPolicy",
            "spec.volumeLifecycleModes",
            "spec.tokenRequests[0].expirationSeconds",
            "spec.tokenRequests[1].audience",
        ];
        assert_eq!(faults(&CsiDriver, wrong), fields);
    }

    #[test]
    fn csi_node_ids_are_immutable() {
        let node = |id: &str, count: i32| {
            json!({"spec": {"drivers": [{"name": "d", "nodeID": id, "topologyKeys": null,
                "allocatable": {"count": count}}]}})
        };
        let changed = |old: Value, new: Value| {
            let mut causes = Vec::new();
            CsiNode.validate_update(&old, &new, &mut causes);
            causes.len()
        };
        assert_eq!(changed(node("a", 1), node("a", 2)), 0);
        assert_eq!(changed(node("a", 1), node("b", 1)), 1);
        assert_eq!(changed(node("a", 1), json!({"spec": {"drivers": []}})), 0);
        assert_eq!(
            faults(&CsiNode, node("", -1)),
            ["spec.drivers[0].nodeID", "spec.drivers[0].allocatable.count"]
        );
    }

    #[test]
    fn an_attachment_has_one_immutable_source() {
        let of = |source: Value| json!({"spec": {"attacher": "d", "nodeName": "n", "source": source}});
        assert!(faults(&VolumeAttachment, of(json!({"persistentVolumeName": "v"}))).is_empty());
        assert_eq!(faults(&VolumeAttachment, of(json!({}))), ["spec.source"]);
        let mut causes = Vec::new();
        let (one, other) =
            (of(json!({"persistentVolumeName": "v"})), of(json!({"persistentVolumeName": "w"})));
        VolumeAttachment.validate_update(&one, &other, &mut causes);
        assert_eq!(causes.len(), 1);
    }
}
