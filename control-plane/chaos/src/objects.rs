//! The API objects of a cluster, reconstructed from its store's changes.

use std::collections::BTreeMap;

use api::meta;
use bytes::Bytes;
use serde_json::Value;

use crate::Failure;

/// The registry stores an object as this tag, a four-byte offset and JSON.
const OBJECT_TAG: &[u8] = b"KTJ1";

/// All objects at one revision, in their storage versions.
#[derive(Default)]
pub struct Objects(BTreeMap<Bytes, Value>);

/// An object before and after a store change. Both are `None` for the store's internal records.
pub struct Change<'a> {
    pub(crate) revision: i64,
    pub(crate) before: Option<Value>,
    pub(crate) after: Option<&'a Value>,
    objects: &'a Objects,
}

impl Change<'_> {
    /// Whether the object has owners, and all of them are gone or are deleting their dependents.
    pub(crate) fn is_garbage(&self) -> bool {
        let is_alive = |reference: &Value| {
            self.objects.iter().find(|owner| reference["uid"] == meta::uid(owner)).is_some_and(|owner| {
                let mut finalizers = owner["metadata"]["finalizers"].as_array().into_iter().flatten();
                !(meta::is_terminating(owner) && finalizers.any(|name| name == "foregroundDeletion"))
            })
        };
        let owners = self.after.and_then(|object| object["metadata"]["ownerReferences"].as_array());
        owners.is_some_and(|owners| !owners.is_empty() && !owners.iter().any(is_alive))
    }
}

impl Objects {
    /// The encryption configuration that the servers need, because Secrets are read directly from the store.
    pub const NO_ENCRYPTION: &str = "apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources: [{resources: [secrets], providers: [{identity: {}}]}]
";

    /// Applies a store change. A deletion has an empty value.
    pub fn apply(&mut self, key: &Bytes, value: &[u8], revision: i64) -> Result<Change<'_>, Failure> {
        let before = self.0.remove(key);
        if let Some(json) = value.strip_prefix(OBJECT_TAG).and_then(|rest| rest.get(4..)) {
            let mut object: Value =
                api::json::trusted::from_slice(json).map_err(|why| Failure::new("observer", why))?;
            object["metadata"]["resourceVersion"] = revision.to_string().into();
            self.0.insert(key.clone(), object);
        }
        Ok(Change { revision, before, after: self.0.get(key), objects: self })
    }

    /// Returns the objects in the order of their store keys.
    pub fn iter(&self) -> impl Iterator<Item = &Value> {
        self.0.values()
    }
}

pub(crate) fn kind(object: &Value) -> &str {
    object["kind"].as_str().unwrap_or_default()
}

/// Returns a description such as `Job default/backup`.
pub(crate) fn describe(object: &Value, name: &str) -> String {
    match meta::namespace(object) {
        "" => format!("{} {name}", kind(object)),
        namespace => format!("{} {namespace}/{name}", kind(object)),
    }
}
