//! Unaggregated discovery of groups, versions and resources. Fields are in upstream's order, for human
//! readers.

use std::{cmp::Reverse, collections::BTreeSet};

use api::Status;
use base64::{Engine, engine::general_purpose::STANDARD};
use registry::{Catalog, Registry, Resource};
use serde::Serialize;
use sha2::{Digest, Sha256};

use crate::{
    aggregation::{self, Priority},
    context::Context,
    reply::{self, Reply},
    rest::{
        self,
        negotiate::{Encoding, Offer, negotiate},
    },
};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ApiVersions<'a> {
    kind: &'a str,
    versions: [&'a str; 1],
    #[serde(rename = "serverAddressByClientCIDRs")]
    server_addresses: [ServerAddress<'a>; 1],
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ServerAddress<'a> {
    #[serde(rename = "clientCIDR")]
    client_cidr: &'a str,
    server_address: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ApiGroupList<'a> {
    kind: &'a str,
    api_version: &'a str,
    groups: Vec<ApiGroup<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ApiGroup<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    kind: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    api_version: &'a str,
    name: &'a str,
    versions: Vec<GroupVersion<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    preferred_version: Option<GroupVersion<'a>>,
}

#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct GroupVersion<'a> {
    group_version: String,
    version: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ApiResourceList<'a> {
    kind: &'a str,
    api_version: &'a str,
    group_version: String,
    resources: Vec<ApiResource<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ApiResource<'a> {
    name: String,
    singular_name: &'a str,
    namespaced: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    group: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    version: &'a str,
    kind: &'a str,
    verbs: &'a [String],
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    short_names: &'a [String],
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    categories: &'a [String],
    #[serde(skip_serializing_if = "String::is_empty")]
    storage_version_hash: String,
}

/// Returns all groups with their versions, both in order of priority. Clients resolve an ambiguous resource name
/// to the first group that has it.
pub fn all_groups(registry: &Registry) -> Vec<(String, Vec<String>)> {
    /// Ranks a built-in group without an APIService, such as `apiregistration.k8s.io`, above all others.
    const FIRST: Priority = Priority { group: i64::MAX, version: 0, is_remote: false };
    let (catalog, registered) = (registry.catalog(), aggregation::priorities(registry));
    let mut all = groups(&catalog);
    for ((group, version), _) in
        registered.iter().filter(|((group, _), one)| one.is_remote && !group.is_empty())
    {
        match all.iter_mut().find(|(known, _)| known == group) {
            Some((_, versions)) if versions.contains(version) => {}
            Some((_, versions)) => versions.push(version.clone()),
            None => all.push((group.clone(), vec![version.clone()])),
        }
    }
    let built_in = catalog.rows().iter().filter(|row| !row.is_custom());
    let built_in: BTreeSet<_> = built_in.map(|row| (row.group.clone(), row.version.clone())).collect();
    let priority = |group: &str, version: &str| {
        let key = (group.to_owned(), version.to_owned());
        registered.get(&key).unwrap_or(if built_in.contains(&key) { &FIRST } else { &Priority::CUSTOM })
    };
    for (group, versions) in &mut all {
        versions.sort_by_cached_key(|version| {
            Reverse((priority(group, version).version, registry::maturity(version)))
        });
    }
    all.sort_by_cached_key(|(group, versions)| {
        (Reverse(versions.iter().map(|version| priority(group, version).group).max()), group.clone())
    });
    all
}

/// Returns the non-core API groups in the order in which the resource catalog lists them, each with its
/// versions in order of preference.
pub fn groups(catalog: &Catalog) -> Vec<(String, Vec<String>)> {
    let mut found: Vec<(String, Vec<String>)> = Vec::new();
    for row in catalog.rows().iter().filter(|row| !row.group.is_empty()) {
        let at = match found.iter().position(|(group, _)| *group == row.group) {
            Some(at) => at,
            None => {
                found.push((row.group.clone(), Vec::new()));
                found.len() - 1
            }
        };
        if !found[at].1.contains(&row.version) {
            found[at].1.push(row.version.clone());
        }
    }
    found
}

fn api_group<'a>(group: &'a str, versions: &'a [String]) -> ApiGroup<'a> {
    let all: Vec<GroupVersion<'a>> = versions
        .iter()
        .map(|version| GroupVersion { group_version: format!("{group}/{version}"), version })
        .collect();
    let preferred_version = all.first().cloned();
    ApiGroup { kind: "", api_version: "", name: group, versions: all, preferred_version }
}

/// Serves `/api`.
pub fn core_versions(context: &Context) -> Reply {
    let host = context.headers.get(http::header::HOST).and_then(|h| h.to_str().ok()).unwrap_or_default();
    let address = ServerAddress { client_cidr: "0.0.0.0/0", server_address: host };
    respond(context, &ApiVersions { kind: "APIVersions", versions: ["v1"], server_addresses: [address] })
}

/// Serves `/apis`.
pub fn group_list(context: &Context) -> Reply {
    let all = all_groups(&context.registry);
    let groups = all.iter().map(|(group, versions)| api_group(group, versions)).collect();
    respond(context, &ApiGroupList { kind: "APIGroupList", api_version: "v1", groups })
}

/// Serves `/apis/<group>`.
pub fn group(context: &Context, wanted: &str) -> Reply {
    let all = all_groups(&context.registry);
    let (group, versions) =
        all.iter().find(|(group, _)| group == wanted).ok_or_else(Status::no_such_resource)?;
    respond(context, &ApiGroup { kind: "APIGroup", api_version: "v1", ..api_group(group, versions) })
}

/// Serves `/api/v1` and `/apis/<group>/<version>`.
pub fn resources(context: &Context, group: &str, version: &str) -> Reply {
    let catalog = context.registry.catalog();
    let rows: Vec<_> = catalog.rows().iter().filter(|r| r.group == group && r.version == version).collect();
    let first = rows.first().ok_or_else(Status::no_such_resource)?;
    let mut resources: Vec<ApiResource<'_>> = rows.iter().flat_map(|row| entries(row)).collect();
    // As upstream, a custom resource is followed by `status` and then `scale`.
    if rows.iter().any(|row| !row.is_custom()) {
        resources.sort_by(|a, b| a.name.cmp(&b.name));
    }
    let group_version = first.api_version();
    respond(
        context,
        &ApiResourceList { kind: "APIResourceList", api_version: "v1", group_version, resources },
    )
}

/// Encodes a document as YAML if the client prefers that, and as JSON in place of any other supported format.
fn respond(context: &Context, document: &impl Serialize) -> Reply {
    let wanted = negotiate(&context.headers, Offer { protobuf: true, ..Offer::default() })?;
    if wanted.encoding == Encoding::Yaml {
        return rest::encoded(200, Encoding::Yaml, &serde_json::to_vec(document).map_err(Status::internal)?);
    }
    Ok(reply::json(200, document))
}

fn entries(row: &Resource) -> Vec<ApiResource<'_>> {
    let stored = row.location.as_ref().map(|location| storage_version_hash(&location.kind));
    let mut out = vec![ApiResource {
        name: row.plural.clone(),
        singular_name: &row.singular,
        namespaced: row.namespaced,
        group: "",
        version: "",
        kind: &row.kind,
        verbs: row.listed_verbs(),
        short_names: &row.short_names,
        categories: &row.categories,
        storage_version_hash: stored.unwrap_or_default(),
    }];
    out.extend(row.subresources.iter().map(|sub| {
        let is_foreign = sub.kind.group != row.group || sub.kind.version != row.version;
        ApiResource {
            name: format!("{}/{}", row.plural, sub.name),
            singular_name: "",
            namespaced: row.namespaced,
            group: if is_foreign { &sub.kind.group } else { "" },
            version: if is_foreign { &sub.kind.version } else { "" },
            kind: &sub.kind.kind,
            verbs: &sub.verbs,
            short_names: &[],
            categories: &[],
            storage_version_hash: String::new(),
        }
    }));
    out
}

/// Computes upstream's storage version hash, which lets clients detect a change of storage version.
fn storage_version_hash(kind: &api::GroupVersionKind) -> String {
    let digest = Sha256::digest(format!("{}/{}/{}", kind.group, kind.version, kind.kind));
    STANDARD.encode(&digest[..8])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_versions_have_upstreams_hashes() {
        let hash = |kind: &str| storage_version_hash(&api::GroupVersionKind::new("", "v1", kind));
        assert_eq!(
            (hash("ConfigMap").as_str(), hash("Endpoints").as_str()),
            ("qFsyl6wFWjQ=", "fWeeMqaN/OA=")
        );
    }

    #[test]
    fn field_order_matches_upstream() {
        let versions = ["v1".to_owned()];
        let group = ApiGroup { kind: "APIGroup", api_version: "v1", ..api_group("apps", &versions) };
        let expect = r#"{"kind":"APIGroup","apiVersion":"v1","name":"apps","versions":[{"groupVersion":"apps/v1","version":"v1"}],"preferredVersion":{"groupVersion":"apps/v1","version":"v1"}}"#;
        assert_eq!(serde_json::to_string(&group).unwrap(), expect);
        let catalog = Catalog::builtin();
        let pods = api::GroupVersionResource::new("", "v1", "pods");
        let text = serde_json::to_string(&entries(catalog.get(&pods).unwrap())).unwrap();
        let begin =
            r#"[{"name":"pods","singularName":"pod","namespaced":true,"kind":"Pod","verbs":["create","#;
        assert!(text.starts_with(begin), "{text}");
    }
}
