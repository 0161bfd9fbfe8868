//! Validation of the pods that a node reads from files, which run whether or not the API accepts their mirrors.

use api::{
    GroupVersionKind,
    schema::{self, Table},
    status::Cause,
};
use serde_json::Value;

use super::{Strategy as _, fields, pod::Pod, rules};

/// Returns the reasons for which a new Pod would be rejected. The object must be well typed.
pub fn validate_static_pod(mut object: Value) -> Vec<Cause> {
    let table = Table::builtin();
    if let Some(ty) = table.kind(&GroupVersionKind::new("", "v1", "Pod")) {
        schema::apply_defaults(table, ty, &mut object);
    }
    Pod.defaults(&mut object);
    let mut causes = Vec::new();
    rules::metadata(Pod.name_rule(), true, &object, &mut causes);
    Pod.validate(&object, &mut causes);
    fields::validate(&object, &mut causes);
    Pod.validate_create(&object, &mut causes);
    causes
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::validate_static_pod;

    #[test]
    fn a_static_pod_is_validated_with_its_defaults() {
        for (volume, is_valid) in [("data", true), ("missing", false)] {
            let causes = validate_static_pod(json!({
                "apiVersion": "v1", "kind": "Pod",
                "metadata": {"name": "web-n1", "namespace": "default", "uid": "0f"},
                "spec": {
                    "nodeName": "n1", "hostNetwork": true, "priorityClassName": "system-node-critical",
                    "tolerations": [{"operator": "Exists", "effect": "NoExecute"}],
                    "volumes": [{"name": "data", "hostPath": {"path": "/data"}}],
                    "containers": [{
                        "name": "web", "image": "web:1", "ports": [{"containerPort": 80}],
                        "livenessProbe": {"httpGet": {"port": 80}},
                        "volumeMounts": [{"name": volume, "mountPath": "/data"}],
                    }],
                },
            }));
            assert_eq!(causes.is_empty(), is_valid, "{causes:?}");
        }
    }
}
