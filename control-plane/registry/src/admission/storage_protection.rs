//! StorageObjectInUseProtection: delays the deletion of a claim or volume until it is no longer in use.

use serde_json::{Value, json};

use super::{Operation, Request};
use crate::{strategy::rules::items, tree::set_default};

/// The protection finalizers, as (group, resource, finalizer). Controllers remove them.
const FINALIZERS: [(&str, &str, &str); 3] = [
    ("", "persistentvolumeclaims", "kubernetes.io/pvc-protection"),
    ("", "persistentvolumes", "kubernetes.io/pv-protection"),
    ("storage.k8s.io", "volumeattributesclasses", "kubernetes.io/vac-protection"),
];

/// Adds the protection finalizer to a new object.
pub(super) fn apply(request: &Request<'_>, object: &mut Value) {
    if !request.server_options().protect_storage_in_use
        || request.operation() != Operation::Create
        || !request.subresource().is_empty()
    {
        return;
    }
    let (group, plural) = (&request.resource().group, &request.resource().plural);
    let found = FINALIZERS.iter().find(|(of, name, _)| of == group && name == plural);
    if let Some((_, _, finalizer)) = found {
        add(object, finalizer);
    }
}

fn add(object: &mut Value, finalizer: &str) {
    if items(object.pointer("/metadata/finalizers")).any(|known| known == finalizer) {
        return;
    }
    set_default(object, &["metadata", "finalizers"], json!([]));
    if let Some(finalizers) = object.pointer_mut("/metadata/finalizers").and_then(Value::as_array_mut) {
        finalizers.push(finalizer.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finalizer_is_added_once() {
        let mut claim = json!({"metadata": {"finalizers": ["other"]}});
        add(&mut claim, "a/b");
        add(&mut claim, "a/b");
        assert_eq!(claim["metadata"]["finalizers"], json!(["other", "a/b"]));
    }
}
