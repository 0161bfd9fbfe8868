//! The resources that are served: everything the router, discovery, RBAC names, the verbs and the watch cache
//! need to know of a kind, as data. Adding a kind is adding a row (see [`rows`]).

pub(crate) mod conversion;
pub(crate) mod conversion_review;
pub(crate) mod converter;
pub(crate) mod decode;
mod rows;

use std::{cmp::Reverse, collections::HashMap, sync::Arc};

use api::{
    GroupResource, GroupVersionKind, GroupVersionResource, KubernetesVersion,
    schema::{Table, TypeId},
};

use serde_json::Value;

use crate::{
    Apis,
    strategy::{self, Particulars, Selectable},
};

/// A subresource of a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subresource {
    /// `status`, `scale`, `exec`, ...
    pub name: String,
    /// The kind it speaks.
    pub kind: GroupVersionKind,
    /// Verbs as discovery shows them.
    pub verbs: Vec<String>,
}

/// Where the objects of a resource are kept. Several versions, and even groups, may share one place.
#[derive(Clone, Debug)]
pub struct StorageLocation {
    /// What new objects say they are. Custom resources may have older ones beside them, in other versions.
    pub kind: GroupVersionKind,
    /// Key prefix in the store, with a slash at the end: `/registry/apps/deployments/`.
    pub prefix: String,
    /// Fields by which objects can be selected, in any version.
    pub selectable: Arc<[Selectable]>,
    /// The current schemas of a custom resource by API version, including versions that are not served. Empty for built-in resources.
    pub declared: HashMap<String, Schema>,
    /// The revision of that declaration; 0 for built-in resources. What is cached under an older one is read again.
    pub declared_at: i64,
    /// The UID and generation of the CustomResourceDefinition at that revision.
    pub definition: Option<(String, i64)>,
}

impl StorageLocation {
    /// The place of a built-in resource.
    pub fn new(kind: GroupVersionKind, prefix: String, selectable: Arc<[Selectable]>) -> Self {
        Self { kind, prefix, selectable, declared: HashMap::new(), declared_at: 0, definition: None }
    }

    /// Whether the objects here hold secret data.
    pub(crate) fn is_secret(&self) -> bool {
        api::protected::is_secret(&self.kind.group, self.prefix.rsplit('/').nth(1).unwrap_or_default())
    }
}

/// Where the fields of a `Scale` are in a custom resource, key by key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalePaths {
    /// The number of replicas that is wanted.
    pub wanted: Vec<String>,
    /// The number that runs.
    pub running: Vec<String>,
    /// The selector of what runs, as text; empty when it has none.
    pub selector: Vec<String>,
}

/// How objects come from their stored version to the one that is asked for.
#[derive(Clone, Debug)]
pub enum Conversion {
    /// By code of ours, for the few built-in kinds that have two versions.
    Builtin,
    /// Versions of a custom resource that differ only in their name.
    Rename,
    /// By a webhook of the definition: its `spec.conversion.webhook`.
    Webhook(Arc<Value>),
    /// By a function in this process.
    Function(converter::Converter),
}

/// One served resource in one version.
pub struct Resource {
    /// API group; empty for the core group.
    pub group: String,
    /// Version within the group.
    pub version: String,
    /// Kind of one object.
    pub kind: String,
    /// Kind of a list.
    pub list_kind: String,
    /// Name in paths.
    pub plural: String,
    /// Name on the command line.
    pub singular: String,
    /// Whether objects live in namespaces.
    pub namespaced: bool,
    /// Such as `po`.
    pub short_names: Vec<String>,
    /// Such as `all`.
    pub categories: Vec<String>,
    /// Verbs as discovery shows them.
    pub verbs: Vec<String>,
    /// What else can be asked of an object.
    pub subresources: Vec<Subresource>,
    /// Where objects are kept; `None` for reviews, which the transport answers.
    pub location: Option<StorageLocation>,
    /// Fields by which objects can be selected in this version, besides name and namespace.
    pub selectable: Arc<[Selectable]>,
    /// How objects come here from their stored version.
    pub conversion: Conversion,
    /// Where a custom resource has what its subresource `scale` shows; `None` for built-in ones, which all have it in the same place.
    pub scale: Option<ScalePaths>,
    /// What `kubectl get` shows of a custom resource beside its name: the `additionalPrinterColumns` of its definition.
    pub columns: Vec<Value>,
    /// What who uses this version of a custom resource is told, when its definition says that it has had its day.
    pub deprecation: Option<String>,
    /// What is particular about the kind.
    pub strategy: Particulars,
    /// What objects look like; `None` when the table does not have the kind.
    pub schema: Option<Schema>,
}

/// The type of a kind, and the table it is in.
#[derive(Clone, Debug)]
pub struct Schema {
    table: Tables,
    /// The type.
    pub ty: TypeId,
}

#[derive(Clone, Debug)]
enum Tables {
    Builtin(KubernetesVersion),
    Own(Arc<Table>),
}

impl Schema {
    /// The type of a built-in kind.
    pub fn builtin(kind: &GroupVersionKind) -> Option<Self> {
        Self::builtin_at(kind, KubernetesVersion::NEWEST)
    }

    /// The same, without the fields that came after `version`.
    fn builtin_at(kind: &GroupVersionKind, version: KubernetesVersion) -> Option<Self> {
        Table::builtin().kind(kind).map(|ty| Self { table: Tables::Builtin(version), ty })
    }

    /// A type of a custom resource.
    pub fn own(table: Arc<Table>, ty: TypeId) -> Self {
        Self { table: Tables::Own(table), ty }
    }

    /// The table of the type.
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
    pub fn gvk(&self) -> GroupVersionKind {
        GroupVersionKind::new(&self.group, &self.version, &self.kind)
    }

    /// Group, version and resource.
    pub fn gvr(&self) -> GroupVersionResource {
        GroupVersionResource::new(&self.group, &self.version, &self.plural)
    }

    /// Group and resource, as messages name them.
    pub fn group_resource(&self) -> GroupResource {
        GroupResource { group: self.group.clone(), resource: self.plural.clone() }
    }

    /// `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.clone() } else { format!("{}/{}", self.group, self.version) }
    }

    /// One of its subresources.
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources.iter().find(|sub| sub.name == name)
    }

    /// Whether `status` is written apart from the rest.
    pub fn has_status(&self) -> bool {
        self.subresource("status").is_some()
    }

    /// Whether a CustomResourceDefinition made it.
    pub fn is_custom(&self) -> bool {
        matches!(self.strategy, Particulars::Custom(_))
    }

    /// Whether objects may be stored in another version than this row serves.
    pub fn is_converted(&self) -> bool {
        self.is_custom()
            || self.location.as_ref().is_some_and(|location| {
                location.kind.group != self.group || location.kind.version != self.version
            })
    }

    /// Whether a verb of discovery is served.
    pub fn serves(&self, verb: &str) -> bool {
        self.verbs.iter().any(|v| v == verb)
    }
}

/// Every resource that is served at one moment. Grows by building a new one.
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

    /// The built-in kinds of one kind of control plane, at one version.
    pub(crate) fn of(apis: Apis, version: KubernetesVersion) -> Self {
        let served =
            rows::ROWS.iter().filter(|row| row.since <= version && apis.serves(row.group, row.plural));
        Self::from_rows(version, served.map(|row| Arc::new(row.resource(version))).collect())
    }

    /// The version of Kubernetes whose resources and fields it has. That is not the binary's own until an upgrade is finalized.
    pub fn version(&self) -> KubernetesVersion {
        self.version
    }

    fn from_rows(version: KubernetesVersion, rows: Vec<Arc<Resource>>) -> Self {
        let by_resource = rows.iter().map(|row| (row.gvr(), Arc::clone(row))).collect();
        Self { version, rows, by_resource }
    }

    /// This catalog with other custom resources, all of them. Built-in ones stay, and are never hidden. Groups come in the order of their names,
    /// versions in that of their maturity.
    pub(crate) fn with_custom(&self, custom: impl IntoIterator<Item = Arc<Resource>>) -> Self {
        let mut rows: Vec<_> = self.rows.iter().filter(|row| !row.is_custom()).cloned().collect();
        let is_taken =
            |row: &Resource| rows.iter().any(|other| other.group_resource() == row.group_resource());
        let mut custom: Vec<_> = custom.into_iter().filter(|row| !is_taken(row)).collect();
        custom.sort_by_cached_key(|row| {
            (row.group.clone(), Reverse(maturity(&row.version)), row.plural.clone())
        });
        rows.append(&mut custom);
        Self::from_rows(self.version, rows)
    }

    /// This catalog without what is measured when it is read, such as metrics: that has no past.
    pub(crate) fn without_live_readings(&self) -> Self {
        let has_past = |row: &&Arc<Resource>| row.location.is_some() || !row.serves("list");
        Self::from_rows(self.version, self.rows.iter().filter(has_past).cloned().collect())
    }

    /// All rows; groups and their versions in upstream's order of preference.
    pub fn rows(&self) -> &[Arc<Resource>] {
        &self.rows
    }

    /// Whether anything is served in this version of a group.
    pub fn has_version(&self, group: &str, version: &str) -> bool {
        self.rows.iter().any(|row| row.group == group && row.version == version)
    }

    /// The row of a resource.
    pub fn get(&self, resource: &GroupVersionResource) -> Option<&Arc<Resource>> {
        self.by_resource.get(resource)
    }

    /// The row that serves objects of a kind.
    pub fn by_kind(&self, kind: &GroupVersionKind) -> Option<&Arc<Resource>> {
        self.rows.iter().find(|r| r.kind == kind.kind && r.group == kind.group && r.version == kind.version)
    }
}

/// How clients rank versions: `v2`, `v1`, `v1beta2`, `v1alpha1`, and then others by name (k8s.io/apimachinery pkg/version).
pub(crate) fn maturity(version: &str) -> (u8, u64, u64, Reverse<String>) {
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

/// Words of a row are borrowed; this is how they become owned.
fn owned(words: &[&str]) -> Vec<String> {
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
            verbs: owned(sub.verbs),
        });
        let (stored_group, stored_version) = self.stored.unwrap_or((group, version));
        let strategy = strategy::of(group, self.plural);
        let selectable: Arc<[Selectable]> = strategy.selectable().into();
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
            short_names: owned(self.short_names),
            categories: owned(self.categories),
            verbs: owned(self.verbs),
            subresources: subresources.collect(),
            location,
            selectable,
            conversion: Conversion::Builtin,
            scale: None,
            columns: Vec::new(),
            deprecation: None,
            strategy: Particulars::Builtin(strategy),
            schema: Schema::builtin_at(&GroupVersionKind::new(group, version, self.kind), served),
        }
    }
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
