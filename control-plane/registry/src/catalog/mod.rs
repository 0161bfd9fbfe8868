//! The catalog of served resources. It describes each kind in a table used by routing, discovery, RBAC, the
//! request handlers and the watch cache. To add a kind, add a row (see [`rows`]).

pub(crate) mod autoscaler;
pub(crate) mod conversion;
pub(crate) mod conversion_review;
pub(crate) mod converter;
pub(crate) mod decode;
mod rows;
mod write_rules;

use std::{
    cmp::Reverse,
    collections::HashMap,
    sync::{Arc, LazyLock},
};

use api::{
    GroupResource, GroupVersionKind, GroupVersionResource, KubernetesVersion,
    schema::{Table, TypeId},
};

use serde_json::Value;

pub(crate) use self::write_rules::{Action, WriteRule};
use crate::{
    Apis,
    strategy::{Selectable, StrategyRef, status},
};

/// The part of the API server that handles a resource or a subresource.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServedBy {
    /// The generic verbs.
    Registry,
    /// The authenticator or the authorizer, which evaluates a review and stores nothing.
    Review(Review),
    /// The service account token issuer.
    TokenIssuer,
    /// A connection to a node or a pod: logs, exec, attach, port forwarding and proxies.
    Connection,
    /// The resource metrics of the nodes.
    Metrics,
    /// The health checks of the control plane components.
    Components,
}

/// The question that a review asks.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Review {
    /// The user of a token.
    Token,
    /// The requester's identity.
    SelfSubject,
    /// Whether the requester may perform an action.
    SelfSubjectAccess,
    /// The requester's permissions in a namespace.
    SelfSubjectRules,
    /// Whether a given user may perform an action. A namespaced review covers only its namespace.
    SubjectAccess,
}

/// A subresource of a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subresource {
    /// The subresource name, such as `status`, `scale` or `exec`.
    pub name: String,
    /// The kind of the subresource's request and response bodies.
    pub kind: GroupVersionKind,
    /// The verbs listed in discovery.
    pub verbs: Vec<String>,
    pub(crate) served_by: ServedBy,
}

/// Where a resource's objects are stored. Several versions, and even groups, may share a location.
#[derive(Clone, Debug)]
pub struct StorageLocation {
    /// The storage version for new writes. Existing custom resources may be stored in other versions.
    pub kind: GroupVersionKind,
    /// Key prefix in the store, with a slash at the end: `/registry/apps/deployments/`.
    pub prefix: String,
    /// Fields by which objects can be selected, in any version.
    pub selectable: Arc<[Selectable]>,
    /// The current schemas of a custom resource by API version, including versions that are not served. Empty
    /// for built-in resources.
    pub declared: HashMap<String, Schema>,
    /// The revision of the CRD that declared these schemas, or 0 for built-in resources. A cache built from
    /// an older revision is reloaded.
    pub declared_at: i64,
    /// The UID and generation of the CustomResourceDefinition that declared the schemas.
    pub definition: Option<(String, i64)>,
}

impl StorageLocation {
    /// Creates the storage location of a built-in resource.
    pub fn new(kind: GroupVersionKind, prefix: String, selectable: Arc<[Selectable]>) -> Self {
        Self { kind, prefix, selectable, declared: HashMap::new(), declared_at: 0, definition: None }
    }

    /// Removes the fields of a custom resource that its API version does not declare, and the malformed
    /// metadata of its embedded resources. Returns whether there were any.
    pub(crate) fn prune(&self, object: &mut serde_json::Value) -> bool {
        let Some(schema) = self.declared.get(object["apiVersion"].as_str().unwrap_or_default()) else {
            return false;
        };
        api::schema::prune_stored(schema.table(), schema.ty, object)
    }

    /// Whether the objects stored at this location contain secret data.
    pub(crate) fn is_secret(&self) -> bool {
        api::protected::is_secret(&self.kind.group, self.prefix.rsplit('/').nth(1).unwrap_or_default())
    }
}

/// The paths of the `Scale` fields in a custom resource, as lists of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalePaths {
    /// The path of the desired replica count (`specReplicasPath`).
    pub wanted: Vec<String>,
    /// The path of the observed replica count (`statusReplicasPath`).
    pub running: Vec<String>,
    /// The path of the label selector string (`labelSelectorPath`), or empty.
    pub selector: Vec<String>,
}

/// How objects are converted between the storage version and the requested version.
#[derive(Clone, Debug)]
pub enum Conversion {
    /// Built-in conversion, for the few built-in kinds with two versions.
    Builtin,
    /// Only `apiVersion` changes (CRD conversion strategy `None`).
    Rename,
    /// Conversion by the webhook in the CRD's `spec.conversion.webhook`.
    Webhook(Arc<Value>),
    /// Conversion by an in-process function.
    Function(converter::Converter),
}

/// A served resource in a specific API version.
pub struct Resource {
    /// API group; empty for the core group.
    pub group: String,
    /// Version within the group.
    pub version: String,
    /// The object kind, such as `Pod`.
    pub kind: String,
    /// The list kind, such as `PodList`.
    pub list_kind: String,
    /// The plural name used in URL paths.
    pub plural: String,
    /// The singular name used on the command line.
    pub singular: String,
    /// Whether the resource is namespaced.
    pub namespaced: bool,
    /// Short names, such as `po`.
    pub short_names: Vec<String>,
    /// Categories, such as `all`.
    pub categories: Vec<String>,
    /// The verbs listed in discovery.
    pub verbs: Vec<String>,
    /// The subresources, such as `status`.
    #[doc(hidden)]
    pub subresources: Vec<Subresource>,
    /// The storage location. `None` for unstored resources such as reviews, which the transport layer
    /// handles.
    #[doc(hidden)]
    pub location: Option<StorageLocation>,
    /// Fields by which objects can be selected in this version, besides name and namespace.
    #[doc(hidden)]
    pub selectable: Arc<[Selectable]>,
    /// How objects are converted from the storage version to this version.
    #[doc(hidden)]
    pub conversion: Conversion,
    /// The field paths behind a custom resource's `scale` subresource. `None` for built-in resources, which
    /// all use the same paths.
    #[doc(hidden)]
    pub scale: Option<ScalePaths>,
    /// The CRD's `additionalPrinterColumns`, shown by `kubectl get`.
    #[doc(hidden)]
    pub columns: Vec<Value>,
    /// The warning returned to clients if this version is deprecated.
    pub deprecation: Option<String>,
    /// Kind-specific defaulting, validation and update behavior.
    #[doc(hidden)]
    pub strategy: StrategyRef,
    /// The object schema, or `None` if the kind is not in the schema table.
    #[doc(hidden)]
    pub schema: Option<Schema>,
    /// The validation of a status update that ignores the errors of the stored status.
    pub(crate) status_check: Option<status::Check>,
    /// How the generic write verbs treat this resource.
    pub(crate) rules: &'static [WriteRule],
    pub(crate) served_by: ServedBy,
    /// The versions of a custom resource that are not served. Admission rules can still match them.
    pub(crate) unserved: Vec<Arc<Resource>>,
}

/// A kind's root type and the schema table that defines it.
#[derive(Clone, Debug)]
pub struct Schema {
    table: Tables,
    /// The root type's ID in the table.
    pub ty: TypeId,
}

#[derive(Clone, Debug)]
enum Tables {
    Builtin(KubernetesVersion),
    Own(Arc<Table>),
}

impl Schema {
    /// Returns the schema of a built-in kind.
    pub fn builtin(kind: &GroupVersionKind) -> Option<Self> {
        Self::builtin_at(kind, KubernetesVersion::NEWEST)
    }

    /// Returns the schema of a built-in kind without the fields added after `version`.
    fn builtin_at(kind: &GroupVersionKind, version: KubernetesVersion) -> Option<Self> {
        Table::builtin().kind(kind).map(|ty| Self { table: Tables::Builtin(version), ty })
    }

    /// Creates the schema of a custom resource.
    pub fn own(table: Arc<Table>, ty: TypeId) -> Self {
        Self { table: Tables::Own(table), ty }
    }

    /// Returns the table that defines the type.
    pub fn table(&self) -> &Table {
        match &self.table {
            Tables::Builtin(version) => Table::builtin_at(*version),
            Tables::Own(table) => table,
        }
    }
}

impl std::fmt::Debug for Resource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Resource({}/{} {})", self.group, self.version, self.plural)
    }
}

impl Resource {
    /// Group, version and kind of an object.
    #[doc(hidden)]
    pub fn gvk(&self) -> GroupVersionKind {
        GroupVersionKind::new(&self.group, &self.version, &self.kind)
    }

    /// Group, version and resource.
    pub fn gvr(&self) -> GroupVersionResource {
        GroupVersionResource::new(&self.group, &self.version, &self.plural)
    }

    /// The group and resource, as used in error messages.
    #[doc(hidden)]
    pub fn group_resource(&self) -> GroupResource {
        GroupResource { group: self.group.clone(), resource: self.plural.clone() }
    }

    /// The `apiVersion` string, such as `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.clone() } else { format!("{}/{}", self.group, self.version) }
    }

    /// Looks up a subresource by name.
    #[doc(hidden)]
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources.iter().find(|sub| sub.name == name)
    }

    /// Returns what handles a subresource, or the resource itself if the name is empty.
    #[doc(hidden)]
    pub fn served_by(&self, subresource: &str) -> ServedBy {
        self.subresource(subresource).map_or(self.served_by, |sub| sub.served_by)
    }

    /// Whether the resource has a `status` subresource.
    pub fn has_status(&self) -> bool {
        self.subresource("status").is_some()
    }

    /// Whether the resource is defined by a CustomResourceDefinition.
    pub fn is_custom(&self) -> bool {
        matches!(self.strategy, StrategyRef::Custom(_))
    }

    /// Whether the storage version may differ from this served version.
    pub fn is_converted(&self) -> bool {
        self.is_custom()
            || self.location.as_ref().is_some_and(|location| {
                location.kind.group != self.group || location.kind.version != self.version
            })
    }

    /// Fails with 405 unless the resource is stored and supports this verb.
    pub(crate) fn require_verb(&self, verb: &str) -> Result<(), api::Status> {
        let is_served = self.location.is_some() && self.serves(verb);
        if is_served { Ok(()) } else { Err(api::Status::method_not_allowed(&self.group_resource(), verb)) }
    }

    /// The verbs to list in discovery. While a CRD is being deleted, they omit those that write objects.
    #[doc(hidden)]
    pub fn listed_verbs(&self) -> &[String] {
        static TERMINATING: LazyLock<[String; 5]> =
            LazyLock::new(|| ["delete", "deletecollection", "get", "list", "watch"].map(str::to_owned));
        if self.strategy.is_definition_terminating() { TERMINATING.as_slice() } else { &self.verbs }
    }

    /// Whether the resource supports this verb.
    pub fn serves(&self, verb: &str) -> bool {
        self.verbs.iter().any(|v| v == verb)
    }
}

/// An immutable set of served resources. Changes replace the whole catalog.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    version: KubernetesVersion,
    rows: Vec<Arc<Resource>>,
    by_resource: HashMap<GroupVersionResource, Arc<Resource>>,
}

impl Catalog {
    /// The built-in kinds.
    pub fn builtin() -> Self {
        Self::of(Apis::Kubernetes, KubernetesVersion::NEWEST)
    }

    /// Returns the built-in resources of an API set at a Kubernetes version.
    pub(crate) fn of(apis: Apis, version: KubernetesVersion) -> Self {
        let served =
            rows::ROWS.iter().filter(|row| row.since <= version && apis.serves(row.group, row.plural));
        Self::from_rows(version, served.map(|row| Arc::new(row.resource(version))).collect())
    }

    /// The Kubernetes version whose resources and fields are served. It lags the binary's version until an
    /// upgrade is finalized.
    pub fn version(&self) -> KubernetesVersion {
        self.version
    }

    fn from_rows(version: KubernetesVersion, rows: Vec<Arc<Resource>>) -> Self {
        let by_resource = rows.iter().map(|row| (row.gvr(), Arc::clone(row))).collect();
        Self { version, rows, by_resource }
    }

    /// Returns a copy with all custom resources replaced by `custom`, sorted by group name and version
    /// priority. They cannot shadow built-in resources, or join a built-in group version.
    pub(crate) fn with_custom(&self, custom: impl IntoIterator<Item = Arc<Resource>>) -> Self {
        let mut rows: Vec<_> = self.rows.iter().filter(|row| !row.is_custom()).cloned().collect();
        let is_taken = |row: &Resource| {
            rows.iter().any(|other| {
                other.group == row.group && (other.plural == row.plural || other.version == row.version)
            })
        };
        let mut custom: Vec<_> = custom.into_iter().filter(|row| !is_taken(row)).collect();
        custom.sort_by_cached_key(|row| {
            (row.group.clone(), Reverse(maturity(&row.version)), row.plural.clone())
        });
        rows.append(&mut custom);
        Self::from_rows(self.version, rows)
    }

    /// Returns a copy of the catalog without the resources that are computed on read, such as metrics. Such
    /// resources have no history.
    pub(crate) fn without_live_readings(&self) -> Self {
        let has_past = |row: &&Arc<Resource>| row.location.is_some() || !row.serves("list");
        Self::from_rows(self.version, self.rows.iter().filter(has_past).cloned().collect())
    }

    /// Returns all resources, with groups and versions in upstream's priority order.
    pub fn rows(&self) -> &[Arc<Resource>] {
        &self.rows
    }

    /// Whether anything is served in this version of a group.
    pub fn has_version(&self, group: &str, version: &str) -> bool {
        self.rows.iter().any(|row| row.group == group && row.version == version)
    }

    /// Looks up a resource by group, version and name.
    pub fn get(&self, resource: &GroupVersionResource) -> Option<&Arc<Resource>> {
        self.by_resource.get(resource)
    }

    /// Looks up the resource that serves a kind.
    pub fn by_kind(&self, kind: &GroupVersionKind) -> Option<&Arc<Resource>> {
        self.rows.iter().find(|r| r.kind == kind.kind && r.group == kind.group && r.version == kind.version)
    }
}

/// Returns the sort key for version priority: `v2`, `v1`, `v1beta2`, `v1alpha1`, then others by name
/// (k8s.io/apimachinery pkg/version).
pub fn maturity(version: &str) -> (u8, u64, u64, Reverse<String>) {
    let other = (0, 0, 0, Reverse(version.to_owned()));
    let Some(rest) = version.strip_prefix('v') else { return other };
    let end = rest.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(rest.len());
    let Ok(major) = rest[..end].parse() else { return other };
    let (stage, minor) = match &rest[end..] {
        "" => return (3, major, 0, Reverse(String::new())),
        rest if rest.starts_with("beta") => (2, &rest[4..]),
        rest if rest.starts_with("alpha") => (1, &rest[5..]),
        _ => return other,
    };
    minor.parse().map_or(other, |minor| (stage, major, minor, Reverse(String::new())))
}

fn to_strings(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

impl rows::Row {
    fn resource(&self, served: KubernetesVersion) -> Resource {
        let (group, version) = (self.group, self.version);
        let subresources = self.subresources.iter().map(|sub| Subresource {
            name: sub.name.into(),
            kind: match sub.kind {
                "" => GroupVersionKind::new(group, version, self.kind),
                other => GroupVersionKind::from_api_version(sub.api_version, other),
            },
            verbs: to_strings(sub.verbs),
            served_by: sub.served_by,
        });
        let (stored_group, stored_version) = self.stored.unwrap_or((group, version));
        let selectable: Arc<[Selectable]> = self.strategy.selectable().into();
        let location = self.is_stored().then(|| {
            let kind = GroupVersionKind::new(stored_group, stored_version, self.kind);
            StorageLocation::new(kind, prefix(stored_group, self.plural), Arc::clone(&selectable))
        });
        Resource {
            group: group.into(),
            version: version.into(),
            kind: self.kind.into(),
            list_kind: format!("{}List", self.kind),
            plural: self.plural.into(),
            singular: self.kind.to_lowercase(),
            namespaced: self.namespaced,
            short_names: to_strings(self.short_names),
            categories: to_strings(self.categories),
            verbs: to_strings(self.verbs),
            subresources: subresources.collect(),
            location,
            selectable,
            conversion: Conversion::Builtin,
            scale: None,
            columns: Vec::new(),
            deprecation: self.deprecation.map(str::to_owned),
            strategy: StrategyRef::Builtin(self.strategy),
            schema: Schema::builtin_at(&GroupVersionKind::new(group, version, self.kind), served),
            status_check: self.status_check,
            rules: self.rules,
            served_by: self.served_by,
            unserved: Vec::new(),
        }
    }
}

/// Whether an API set has a built-in resource with this plural or this kind, in any Kubernetes version.
pub(crate) fn is_builtin(apis: Apis, group: &str, plural: &str, kind: &str) -> bool {
    let mut served = rows::ROWS.iter().filter(|row| row.group == group && apis.serves(group, row.plural));
    served.any(|row| row.plural == plural || row.kind == kind)
}

/// Returns the group that stores a built-in resource, given its plural and optionally a group that serves it.
pub(crate) fn storage_group(plural: &str, group: Option<&str>) -> Option<&'static str> {
    let mut rows = rows::ROWS.iter().filter(|row| row.plural == plural);
    let row = rows.find(|row| group.is_none_or(|group| row.group == group))?;
    Some(row.stored.map_or(row.group, |(group, _)| group))
}

/// Key prefix of a resource in the store.
pub fn prefix(group: &str, plural: &str) -> String {
    let group = if group.is_empty() { "core" } else { group };
    format!("/registry/{group}/{plural}/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_ranked_by_maturity() {
        let mut versions =
            ["v1alpha1", "foo10", "v10", "v1beta1", "v2", "foo1", "v11beta2", "v1", "v1beta2", "v3beta1"];
        versions.sort_by_key(|version| Reverse(maturity(version)));
        let ranked =
            ["v10", "v2", "v1", "v11beta2", "v3beta1", "v1beta2", "v1beta1", "v1alpha1", "foo1", "foo10"];
        assert_eq!(versions, ranked);
    }
}
