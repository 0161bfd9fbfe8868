//! The table of protected data (invariants C8 and C9).
//!
//! RBAC grants permissions by resource, and many add-ons may write ConfigMaps and Leases. Some of those objects decide what the cluster
//! trusts. Each [`Row`] selects such objects, and says who may write them, whether they are secret, and when a restore may touch them.
//!
//! The registry checks every write against the table, in addition to authorization. Code that takes authority from an object asks for a
//! [`Protected`] value, which only a [`Row`] produces, so it cannot rely on an object that the registry does not guard.

mod table;
#[cfg(test)]
mod tests;

use std::{ops::Deref, sync::Arc};

use serde_json::Value;

pub use self::table::*;
use crate::{identity, meta};

/// Verb, API group and resource of the cluster-wide permission that makes a user a writer. The resource name is [`Row::id`].
/// The role `cluster-admin` has it through its wildcards.
pub const PERMISSION: (&str, &str, &str) = ("write", "kontiki.io", "protecteddata");

/// One class of protected objects. In a namespace or a name, a trailing `*` matches any suffix.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Row {
    /// The name of the row in error messages and RBAC rules.
    pub id: &'static str,
    /// The API group of the objects.
    pub group: &'static str,
    /// Their resource.
    pub resource: &'static str,
    /// Their kind.
    pub kind: &'static str,
    /// Their namespace.
    pub namespace: &'static str,
    /// Their name, or empty if only `markers` select them.
    pub name: &'static str,
    /// Each of these selects an object of the namespace, whatever its name.
    pub markers: &'static [Marker],
    /// Who may write them, besides administrators. API servers are administrators.
    pub writers: &'static [Writer],
    /// Whether a controller recreates the ConfigMap, so that other users may delete it and change its metadata.
    pub is_republished: bool,
    /// Whether the content is secret. All rows of a resource agree on this.
    pub is_secret: bool,
    /// When a rollback or an undelete may write them.
    pub restore: Restore,
}

/// Selects objects by something other than their name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Marker {
    /// The object has this label with this value.
    Label(&'static str, &'static str),
    /// The ConfigMap has no data.
    NoData,
}

/// Users who may write the objects of a row, provided that they are also authorized to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writer {
    /// Every user.
    Authorized,
    /// The user with this name.
    User(&'static str),
    /// The members of this group.
    Group(&'static str),
    /// This service account of `kube-system`, and the controller manager, which can act as any of them.
    Controller(&'static str),
    /// The plugin with this name.
    Plugin(&'static str),
    /// The node that the object is named after.
    Node,
    /// The node in the object's `spec.nodeName`, for updates that leave the spec unchanged.
    AssignedNode,
    /// Users who may apply this verb and resource to the Node that the object is named after.
    NodePermission(&'static str, &'static str),
}

/// When a rollback or an undelete may write an object. It does so as its caller, who must be a writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restore {
    /// Also as part of a namespace or an owner.
    Always,
    /// Only if the request names the object, because its earlier state could undo a revocation.
    ByName,
}

/// An object that only the writers of its row can have written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Protected<T>(Arc<T>);

impl<T> Deref for Protected<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// The fields by which a row selects an object.
pub trait Selectable {
    /// Whether the object has this kind.
    fn is_kind(&self, kind: &str) -> bool;
    /// The namespace, or empty.
    fn namespace(&self) -> &str;
    /// The name, or empty.
    fn name(&self) -> &str;
    /// Whether the marker applies to the object.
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

/// The user who makes a write.
pub trait Requester {
    /// The user name.
    fn name(&self) -> &str;
    /// The user's groups.
    fn groups(&self) -> &[String];
    /// Whether the user has a cluster-wide permission. `resource` may name a subresource.
    fn may(&self, verb: &str, group: &str, resource: &str, name: &str) -> bool;
}

/// Whether the objects of a resource are secret, in every revision and copy.
pub fn is_secret(group: &str, resource: &str) -> bool {
    rows_of(group, resource).any(|row| row.is_secret)
}

/// The API group and the name of each secret resource.
pub fn secret_resources() -> impl Iterator<Item = (&'static str, &'static str)> {
    let whole = TABLE.iter().filter(|row| row.is_secret && row.namespace == "*" && row.name == "*");
    whole.map(|row| (row.group, row.resource))
}

/// The first row that selects an object.
pub fn row_of(group: &str, resource: &str, object: &Value) -> Option<&'static Row> {
    rows_of(group, resource).find(|row| row.selects(object))
}

/// The row that forbids a write, if any. `old` is `None` for a creation, and `new` for a deletion.
///
/// Both states count, so only a writer can move an object into a row or out of it.
pub fn forbidding_row(
    requester: &dyn Requester,
    (group, resource): (&str, &str),
    old: Option<&Value>,
    new: Option<&Value>,
) -> Option<&'static Row> {
    [old, new].into_iter().flatten().find_map(|object| {
        let row = row_of(group, resource, object)?;
        let is_allowed = row.is_writer(requester, meta::name(object))
            || old.zip(new).is_some_and(|(old, new)| row.is_node_report(requester, old, new))
            || old.is_some_and(|old| row.is_harmless(requester, old, new) || is_cleanup(requester, old, new));
        (!is_allowed).then_some(row)
    })
}

impl Row {
    /// The object, if it belongs to this row. It must have been read from the cluster.
    pub fn accept(&self, object: Arc<Value>) -> Option<Protected<Value>> {
        self.contains(&*object).then_some(Protected(object))
    }

    /// Like [`accept`](Self::accept), for a typed object. `fields` must describe it: use `kontiki_client::protected::accept`.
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
        let (verb, group, resource) = PERMISSION;
        Writer::Group("system:masters").includes(requester, name)
            || self.writers.iter().any(|writer| writer.includes(requester, name))
            || requester.may(verb, group, resource, self.id)
    }

    fn is_node_report(&self, requester: &dyn Requester, old: &Value, new: &Value) -> bool {
        self.writers.contains(&Writer::AssignedNode)
            && old["spec"] == new["spec"]
            && old["spec"]["nodeName"].as_str().is_some_and(|node| Writer::Node.includes(requester, node))
    }

    /// A storage version migration rewrites every object as it is. Other users must not: a change of `managedFields` alone creates a
    /// revision, which makes the writers' updates conflict and keeps the Lease of a dead leader from expiring.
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
            // Depends on the write: see `Row::is_node_report`.
            Self::AssignedNode => false,
            Self::NodePermission(verb, resource) => requester.may(verb, "", resource, name),
        }
    }
}

/// Whether a controller completes the deletion of a namespace or an owner. Only a writer can have given the object an owner.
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
    pattern.strip_suffix('*').map_or(pattern == text, |prefix| text.starts_with(prefix))
}
