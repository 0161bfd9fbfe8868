//! Pod template comparison and hashing.

use api::{GroupVersionKind, quantity, schema};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde_json::{Value, json};

/// The label on a Deployment's ReplicaSets. [`is_same`] and the hash ignore it.
pub(crate) const HASH_LABEL: &str = "pod-template-hash";
/// The hash alphabet, as upstream. It has no vowels, to avoid forming words.
const LETTERS: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

/// A short stable hash of the template and the number of collisions so far. As upstream, it is the 32-bit
/// FNV-1a, which the `fnv` crate does not provide.
pub(crate) fn template_hash(template: &PodTemplateSpec, collisions: Option<i32>) -> String {
    let text = format!("{}{}", api::json::canonical(&comparable(template)), collisions.unwrap_or(0));
    let hash =
        text.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    hash.to_string().bytes().map(|digit| char::from(LETTERS[usize::from(digit) % LETTERS.len()])).collect()
}

/// Returns whether two templates have the same [`comparable`] form, in any notation of their quantities.
/// Normalizing a spec is expensive and rarely needed, because specs are usually identical or differ in a
/// container image.
pub(crate) fn is_same(a: &PodTemplateSpec, b: &PodTemplateSpec) -> bool {
    let metadata = |template: &PodTemplateSpec| {
        let mut metadata = template.metadata.clone().unwrap_or_default();
        // The hash may be the only label of a ReplicaSet's template.
        metadata.labels.get_or_insert_default();
        comparable(&PodTemplateSpec { metadata: Some(metadata), spec: None })
    };
    let by_value = |template: &PodTemplateSpec| {
        let mut tree = comparable(template)["spec"].take();
        unify_quantities(&mut tree);
        tree
    };
    images(a).eq(images(b)) && metadata(a) == metadata(b) && (a.spec == b.spec || by_value(a) == by_value(b))
}

/// Like [`is_same`], after applying the API's static defaults to both templates.
pub(crate) fn is_same_with_defaults(a: &PodTemplateSpec, b: &PodTemplateSpec) -> bool {
    let defaulted = |template: &PodTemplateSpec| -> Option<PodTemplateSpec> {
        let table = schema::Table::builtin();
        let kind = table.kind(&GroupVersionKind::from_api_version("v1", "PodTemplate"))?;
        let mut object = json!({"template": template});
        schema::apply_defaults(table, kind, &mut object);
        api::json::from_value(object["template"].take()).ok()
    };
    images(a).eq(images(b)) && defaulted(a).zip(defaulted(b)).is_some_and(|(a, b)| is_same(&a, &b))
}

/// Returns the value of [`HASH_LABEL`], which is an ordinary label for workloads other than Deployments.
pub(crate) fn hash_label(template: &PodTemplateSpec) -> Option<&String> {
    template.metadata.as_ref()?.labels.as_ref()?.get(HASH_LABEL)
}

fn images(template: &PodTemplateSpec) -> impl Iterator<Item = Option<&str>> {
    template.spec.iter().flat_map(|spec| &spec.containers).map(|container| container.image.as_deref())
}

/// Converts the template to JSON without the hash label, nulls, empty lists and unset divisors.
fn comparable(template: &PodTemplateSpec) -> Value {
    let mut tree = serde_json::to_value(template).expect("a decoded template encodes");
    if let Some(labels) = tree.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
        labels.remove(HASH_LABEL);
    }
    prune(&mut tree);
    tree
}

/// Replaces every quantity with its value. The hash does not use this form, because it must stay stable.
fn unify_quantities(tree: &mut Value) {
    let unify = |value: &mut Value| {
        if let Some(amount) = quantity::from_json(value) {
            *value = [amount.units(), amount.millis()].as_slice().into();
        }
    };
    tree.as_array_mut().into_iter().flatten().for_each(unify_quantities);
    for (name, value) in tree.as_object_mut().into_iter().flatten() {
        let fields = value.as_object_mut().into_iter().flatten();
        match name.as_str() {
            "limits" | "overhead" | "requests" => fields.for_each(|(_, amount)| unify(amount)),
            "emptyDir" | "resourceFieldRef" => fields
                .filter(|(name, _)| matches!(name.as_str(), "sizeLimit" | "divisor"))
                .for_each(|(_, amount)| unify(amount)),
            _ => unify_quantities(value),
        }
    }
}

fn prune(tree: &mut Value) {
    match tree {
        Value::Object(fields) => {
            // A Go client that recreates a workload writes an unset divisor as zero, but does not decode the
            // template in a ControllerRevision.
            if let Some(Value::Object(selector)) = fields.get_mut("resourceFieldRef") {
                selector.retain(|name, value| name != "divisor" || value.as_str() != Some("0"));
            }
            fields.values_mut().for_each(prune);
            fields.retain(|_, value| !is_empty(value));
        }
        Value::Array(items) => items.iter_mut().for_each(prune),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// The API treats empty lists as absent. An empty object is significant, as in `emptyDir: {}`.
fn is_empty(value: &Value) -> bool {
    value.is_null() || value.as_array().is_some_and(Vec::is_empty)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zero_divisor_equals_an_unset_one() {
        let [unset, zero, one] = [None, Some("0"), Some("1m")].map(|divisor| {
            let from = json!({"resourceFieldRef": {"resource": "limits.cpu", "divisor": divisor}});
            let container = json!({"name": "c", "env": [{"name": "CPUS", "valueFrom": from}]});
            serde_json::from_value::<PodTemplateSpec>(json!({"spec": {"containers": [container]}})).unwrap()
        });
        assert!(is_same(&unset, &zero));
        assert!(!is_same(&unset, &one));
    }

    #[test]
    fn quantities_are_compared_by_value() {
        let [binary, decimal, other] = ["1Gi", "1073741824", "1G"].map(|size| {
            let spec = json!({"containers": [{"name": "c", "resources": {"limits": {"memory": size}}}],
                "volumes": [{"name": "v", "emptyDir": {"sizeLimit": size}}]});
            serde_json::from_value::<PodTemplateSpec>(json!({"spec": spec})).unwrap()
        });
        assert!(is_same(&binary, &decimal));
        assert!(!is_same(&binary, &other));
    }

    #[test]
    fn templates_are_compared_without_the_hash_label_and_empty_lists() {
        let template = |labels: Value, container: Value| -> PodTemplateSpec {
            let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
            serde_json::from_value(template).unwrap()
        };
        let base = template(json!({"a": "b"}), json!({"name": "c"}));
        for (labels, container, expected) in [
            (json!({"a": "b", "pod-template-hash": "h"}), json!({"name": "c"}), true),
            (json!({"a": "b"}), json!({"name": "c", "args": []}), true),
            (json!({"a": "b"}), json!({"name": "c", "args": ["x"]}), false),
            (json!({"a": "b"}), json!({"name": "c", "image": "x"}), false),
            (json!({"a": "x"}), json!({"name": "c"}), false),
        ] {
            let other = template(labels, container);
            assert_eq!(is_same(&base, &other), expected, "{other:?}");
        }
        let hashed = template(json!({"pod-template-hash": "h"}), json!({"name": "c"}));
        assert!(is_same(&hashed, &PodTemplateSpec { metadata: None, ..base }));
    }
}
