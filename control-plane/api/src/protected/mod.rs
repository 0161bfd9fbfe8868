//! The table of protected data: objects that only specific users may write (invariant C8) or whose content is
//! secret (invariant C9).
//!
//! RBAC grants permissions by resource, and many add-ons may write ConfigMaps and Leases. Some of those
//! objects determine what the cluster trusts. Each [`Row`] selects such objects and specifies their writers,
//! whether they are secret, and when a restore may modify them.
//!
//! In addition to authorization, the registry checks every write against the protected data table. Code that
//! makes a trust decision based on an object takes a [`Protected`] value. Only a [`Row`] can produce such a
//! value, so that code cannot accidentally trust an unprotected object.
//!
//! A second table, of [`KeyRow`]s, protects single labels and annotations of otherwise ordinary objects.

mod key_table;
mod keys;
mod table;
#[cfg(test)]
mod tests;

use std::{ops::Deref, sync::Arc};

use serde_json::Value;

pub use self::{
    keys::{KeyRow, KeyWriter, Write},
    table::*,
};
use crate::{identity, meta};

/// The cluster-wide permission (verb, API group, resource) that lets a user write protected objects. The
/// resource name is [`Row::id`]. The `cluster-admin` role grants this permission through its wildcards.
pub const PERMISSION: (&str, &str, &str) = ("write", "kontiki.io", "protecteddata");

/// A class of protected objects. A leading or trailing `*` in the namespace or name pattern matches any text.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Row {
    /// Identifies this class of objects in error messages and RBAC rules.
    pub id: &'static str,
    /// The API group of the objects.
    pub group: &'static str,
    /// The resource of the objects.
    pub resource: &'static str,
    /// The kind of the objects.
    pub kind: &'static str,
    /// The namespace pattern.
    pub namespace: &'static str,
    /// The pattern that object names must match. Empty if objects are selected only by the label or content
    /// conditions in `markers`.
    pub name: &'static str,
    /// Label or content conditions. An object in the namespace that meets any of them is protected regardless
    /// of its name.
    pub markers: &'static [Marker],
    /// The users who may write these objects. Administrators, including API servers, may always write them.
    pub writers: &'static [Writer],
    /// Whether a controller recreates the ConfigMap. If so, users who are not allowed writers may still
    /// delete the ConfigMap or change its metadata.
    pub is_republished: bool,
    /// Whether the objects' content is secret. The value is the same in every [`Row`] for a given resource.
    pub is_secret: bool,
    /// When a rollback or an undelete may write the objects.
    pub restore: Restore,
}

/// Selects objects by label or content instead of by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Marker {
    /// The object has this label with this value.
    Label(&'static str, &'static str),
    /// The ConfigMap has no data.
    NoData,
}

/// Users who may write a class of protected objects. They must also pass regular authorization.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writer {
    /// Every user.
    Authorized,
    /// The user with this name.
    User(&'static str),
    /// The members of this group.
    Group(&'static str),
    /// The named service account in `kube-system`. Also matches the controller manager, which can act as any
    /// service account there.
    Controller(&'static str),
    /// The plugin with this name.
    Plugin(&'static str),
    /// The node that the object is named after.
    Node,
    /// The node in the object's `spec.nodeName`, for updates that leave the spec unchanged.
    AssignedNode,
    /// Users with this permission (verb, resource) on the Node that the object is named after.
    NodePermission(&'static str, &'static str),
}

/// The condition under which a rollback or an undelete may write an object. The write is performed as the
/// requesting user, who must be an allowed writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restore {
    /// The object may be restored by any rollback or undelete, including one that targets its namespace or
    /// owner.
    Always,
    /// The object is restored only if the request names it explicitly, because its earlier state could
    /// reinstate revoked access.
    ByName,
}

/// A protected object. Only the writers allowed by its [`Row`] can have written it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Protected<T>(Arc<T>);

impl<T> Deref for Protected<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// The object fields that a [`Row`] matches on.
pub trait Selectable {
    /// Whether the object has this kind.
    fn is_kind(&self, kind: &str) -> bool;
    /// The namespace, or empty.
    fn namespace(&self) -> &str;
    /// The name, or empty.
    fn name(&self) -> &str;
    /// Whether the object meets the label or content condition `marker`.
    fn has(&self, marker: Marker) -> bool;
}

impl Selectable for Value {
    fn is_kind(&self, kind: &str) -> bool {
        self["kind"] == kind
    }

    fn namespace(&self) -> &str {
        meta::namespace(self)
    }

    fn name(&self) -> &str {
        meta::name(self)
    }

    fn has(&self, marker: Marker) -> bool {
        let is_empty = |field: &str| self[field].as_object().is_none_or(serde_json::Map::is_empty);
        match marker {
            Marker::Label(key, value) => meta::label(self, key) == Some(value),
            Marker::NoData => is_empty("data") && is_empty("binaryData"),
        }
    }
}

/// The user performing a write.
pub trait Requester {
    /// The user name.
    fn name(&self) -> &str;
    /// The user's groups.
    fn groups(&self) -> &[String];
    /// Whether the user has a permission. `resource` may name a subresource. An empty `namespace` means
    /// cluster-wide.
    fn may(&self, verb: &str, group: &str, resource: &str, namespace: &str, name: &str) -> bool;
}

/// Whether a resource holds secret data. This applies to every revision and copy of its objects.
pub fn is_secret(group: &str, resource: &str) -> bool {
    rows_of(group, resource).any(|row| row.is_secret)
}

/// Returns the API group and name of each resource that holds secret data.
pub fn secret_resources() -> impl Iterator<Item = (&'static str, &'static str)> {
    let whole = TABLE.iter().filter(|row| row.is_secret && row.namespace == "*" && row.name == "*");
    whole.map(|row| (row.group, row.resource))
}

/// Returns the first entry in the protected data table that matches `object`.
pub fn row_of(group: &str, resource: &str, object: &Value) -> Option<&'static Row> {
    rows_of(group, resource).find(|row| row.selects(object))
}

/// Returns the [`Row`] that forbids a write, if any. `old` is `None` for a create, and `new` is `None` for a
/// delete.
///
/// Both the old and the new object are checked, so only an allowed writer can move an object into or out of a
/// protected class.
pub fn forbidding_row(
    requester: &dyn Requester,
    (group, resource): (&str, &str),
    old: Option<&Value>,
    new: Option<&Value>,
) -> Option<&'static Row> {
    if (group, resource) == (DEFINITIONS.group, DEFINITIONS.resource)
        && old.zip(new).is_some_and(|(old, new)| changes_accepted_names(old, new))
        && !is_administrator(requester, DEFINITIONS.id)
    {
        return Some(&DEFINITIONS);
    }
    [old, new].into_iter().flatten().find_map(|object| {
        let row = row_of(group, resource, object)?;
        let is_allowed = row.is_writer(requester, meta::name(object))
            || old.zip(new).is_some_and(|(old, new)| row.is_node_report(requester, old, new))
            || old.is_some_and(|old| row.is_harmless(requester, old, new) || is_cleanup(requester, old, new));
        (!is_allowed).then_some(row)
    })
}

impl Row {
    /// Wraps `object` as [`Protected`] if it belongs to this class of protected objects. The object must have
    /// been read from the cluster.
    pub fn accept(&self, object: Arc<Value>) -> Option<Protected<Value>> {
        self.contains(&*object).then_some(Protected(object))
    }

    /// Like [`accept`](Self::accept), but for a typed object. `fields` must describe `object`. Call
    /// `kontiki_client::protected::accept`, which ensures this, instead of calling this method directly.
    pub fn accept_typed<T>(&self, object: &Arc<T>, fields: &dyn Selectable) -> Option<Protected<T>> {
        self.contains(fields).then(|| Protected(Arc::clone(object)))
    }

    fn contains(&self, object: &dyn Selectable) -> bool {
        object.is_kind(self.kind)
            && rows_of(self.group, self.resource).find(|row| row.selects(object)) == Some(self)
    }

    fn selects(&self, object: &dyn Selectable) -> bool {
        matches(self.namespace, object.namespace())
            && (matches(self.name, object.name()) || self.markers.iter().any(|marker| object.has(*marker)))
    }

    fn is_writer(&self, requester: &dyn Requester, name: &str) -> bool {
        self.writers.iter().any(|writer| writer.includes(requester, name))
            || is_administrator(requester, self.id)
    }

    fn is_node_report(&self, requester: &dyn Requester, old: &Value, new: &Value) -> bool {
        self.writers.contains(&Writer::AssignedNode)
            && old["spec"] == new["spec"]
            && old["spec"]["nodeName"].as_str().is_some_and(|node| Writer::Node.includes(requester, node))
    }

    /// Whether this write is permitted even if the user is not an allowed writer. If a controller recreates
    /// the ConfigMap, users may delete it or make changes that leave its data intact. The storage version
    /// migrator may also rewrite an object unchanged.
    ///
    /// Apart from the storage version migrator, a user who is not an allowed writer may not even rewrite an
    /// object unchanged. A change to `managedFields` alone creates a revision, which causes update conflicts
    /// and keeps a dead leader's Lease from expiring.
    fn is_harmless(&self, requester: &dyn Requester, old: &Value, new: Option<&Value>) -> bool {
        if self.is_republished {
            let fields = ["data", "binaryData", "immutable"];
            return new.is_none_or(|new| fields.into_iter().all(|field| old[field] == new[field]));
        }
        Writer::Controller("storage-version-migrator-controller").includes(requester, "")
            && new.is_some_and(|new| differs_only_in(&["managedFields"], old, new))
    }
}

impl Writer {
    fn includes(self, requester: &dyn Requester, name: &str) -> bool {
        let user = requester.name();
        match self {
            Self::Authorized => true,
            Self::User(writer) => user == writer,
            Self::Group(writers) => requester.groups().iter().any(|group| group == writers),
            Self::Controller(account) => {
                user == "system:kube-controller-manager"
                    || identity::service_account_of(user) == Some(("kube-system", account))
            }
            Self::Plugin(plugin) => user.strip_prefix("system:kontiki:plugin:") == Some(plugin),
            Self::Node => identity::node_of(user, requester.groups()) == Some(name),
            // Whether the assigned node may write depends on the contents of the write, so
            // `Row::is_node_report` checks it separately.
            Self::AssignedNode => false,
            Self::NodePermission(verb, resource) => requester.may(verb, "", resource, "", name),
        }
    }
}

/// Whether the user may write the class `id` without being one of its writers.
fn is_administrator(requester: &dyn Requester, id: &str) -> bool {
    let (verb, group, resource) = PERMISSION;
    Writer::Group("system:masters").includes(requester, "") || requester.may(verb, group, resource, "", id)
}

/// Whether a write changes the names that the server has accepted for a CRD. With the kind of another CRD, it
/// would make the garbage collector look for owners in the wrong resource and delete their dependents.
fn changes_accepted_names(old: &Value, new: &Value) -> bool {
    let [old, new] = [old, new].map(|definition| &definition["status"]["acceptedNames"]);
    ["plural", "singular", "kind", "listKind"].into_iter().any(|name| old[name] != new[name])
}

/// Whether the write is part of namespace deletion or garbage collection. Garbage collection is safe to allow
/// because only an allowed writer can have set the object's owner references.
fn is_cleanup(requester: &dyn Requester, old: &Value, new: Option<&Value>) -> bool {
    let is = |account| Writer::Controller(account).includes(requester, "");
    let is_collector = is("generic-garbage-collector");
    match new {
        Some(new) => {
            is_collector && differs_only_in(&["managedFields", "finalizers", "ownerReferences"], old, new)
        }
        None => {
            is("namespace-controller") || is_collector && !old["metadata"]["ownerReferences"][0].is_null()
        }
    }
}

fn differs_only_in(metadata_fields: &[&str], old: &Value, new: &Value) -> bool {
    let rest = |object: &Value| {
        let mut object = object.clone();
        if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.retain(|field, _| !metadata_fields.contains(&field.as_str()));
        }
        object
    };
    rest(old) == rest(new)
}

fn rows_of(group: &str, resource: &str) -> impl Iterator<Item = &'static Row> {
    TABLE.iter().filter(move |row| row.resource == resource && row.group == group)
}

fn matches(pattern: &str, text: &str) -> bool {
    if let Some(suffix) = pattern.strip_prefix('*') {
        return text.ends_with(suffix);
    }
    pattern.strip_suffix('*').map_or(pattern == text, |prefix| text.starts_with(prefix))
}
