//! The API objects of a cluster, reconstructed from its store's changes.

use std::collections::{BTreeMap, BTreeSet};

use api::meta;
use bytes::Bytes;
use serde_json::Value;

use crate::{Failure, call::LEADER_ANNOTATION};

/// The registry stores an object as this tag, a four-byte offset and JSON.
const OBJECT_TAG: &[u8] = b"KTJ1";

/// All objects at one revision, in their storage versions.
#[derive(Default)]
pub struct Objects {
    by_key: BTreeMap<Bytes, Value>,
    /// The UIDs of the objects that are gone or are deleting their dependents.
    deleted: BTreeSet<String>,
}

/// An object before and after a store change. Both are `None` for the store's internal records.
pub struct Change<'a> {
    pub(crate) revision: i64,
    pub(crate) before: Option<Value>,
    pub(crate) after: Option<&'a Value>,
    pub(crate) objects: &'a Objects,
}

impl Change<'_> {
    /// Whether the object has owners, and all of them are gone or are deleting their dependents.
    pub(crate) fn is_garbage(&self) -> bool {
        let is_deleted =
            |owner: &Value| owner["uid"].as_str().is_some_and(|uid| self.objects.deleted.contains(uid));
        let object = self.after.or(self.before.as_ref());
        let owners = object.and_then(|object| object["metadata"]["ownerReferences"].as_array());
        owners.is_some_and(|owners| !owners.is_empty() && owners.iter().all(is_deleted))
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
        let before = self.by_key.remove(key);
        if let Some(json) = value.strip_prefix(OBJECT_TAG).and_then(|rest| rest.get(4..)) {
            let mut object: Value =
                api::json::trusted::from_slice(json).map_err(|why| Failure::new("observer", why))?;
            object["metadata"]["resourceVersion"] = revision.to_string().into();
            let mut finalizers = object["metadata"]["finalizers"].as_array().into_iter().flatten();
            if meta::is_terminating(&object) && finalizers.any(|name| name == "foregroundDeletion") {
                self.deleted.insert(meta::uid(&object).to_owned());
            }
            self.by_key.insert(key.clone(), object);
        } else if let Some(object) = &before {
            self.deleted.insert(meta::uid(object).to_owned());
        }
        Ok(Change { revision, before, after: self.by_key.get(key), objects: self })
    }

    /// Returns the objects in the order of their store keys.
    pub fn iter(&self) -> impl Iterator<Item = &Value> {
        self.by_key.values()
    }
}

pub(crate) fn kind(object: &Value) -> &str {
    object["kind"].as_str().unwrap_or_default()
}

/// Returns the kind, or nothing for a custom resource. Cluster API has an `IPAddress`, and Longhorn a `Node`.
pub(crate) fn built_in_kind(object: &Value) -> &str {
    let version = object["apiVersion"].as_str().unwrap_or("v1");
    let name = api::GroupVersionKind::from_api_version(version, kind(object));
    if api::schema::Table::builtin().kind(&name).is_some() { kind(object) } else { "" }
}

/// Whether the object depends on the time or on the number of attempts, even with a correct controller.
pub(crate) fn is_housekeeping(object: &Value) -> bool {
    matches!(built_in_kind(object), "ControllerRevision" | "Event" | "IPAddress" | "Lease")
        || object["metadata"]["annotations"][LEADER_ANNOTATION].is_string()
}

/// Returns a description such as `Job default/backup`.
pub(crate) fn describe(object: &Value, name: &str) -> String {
    match meta::namespace(object) {
        "" => format!("{} {name}", kind(object)),
        namespace => format!("{} {namespace}/{name}", kind(object)),
    }
}
