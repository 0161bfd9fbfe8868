//! Aggregated discovery: all groups and resources in one `APIGroupDiscoveryList`, with an ETag for client
//! caching.

use registry::{Catalog, Resource};
use serde::Serialize;
use serde_json::Value;

use super::{digest, respond_with_etag};
use crate::{
    aggregation::{self, Aggregator},
    context::Context,
    reply::{self, Reply, Response},
    rest::negotiate,
};

/// Serves aggregated discovery if the client accepts it, and otherwise calls `plain`. A request for protobuf gets
/// JSON.
pub fn or(aggregator: &Aggregator, context: &Context, plain: fn(&Context) -> Reply, core: bool) -> Reply {
    const MEDIA: [&str; 5] =
        ["application/json", reply::YAML, "application/vnd.kubernetes.protobuf", "application/*", "*/*"];
    for range in negotiate::parse_accept(&context.headers) {
        let aggregated = range.parameter("as") == "APIGroupDiscoveryList"
            && range.parameter("g") == "apidiscovery.k8s.io"
            && MEDIA.contains(&range.media.as_str());
        let is_yaml = range.media == reply::YAML;
        if aggregated && range.quality > 0 {
            match range.parameter("v") {
                "v2" => return Ok(document(aggregator, context, core, "v2", is_yaml)),
                "v2beta1" if !is_yaml => return Ok(document(aggregator, context, core, "v2beta1", false)),
                _ => {}
            }
        }
    }
    plain(context)
}

fn document(
    aggregator: &Aggregator,
    context: &Context,
    core: bool,
    version: &'static str,
    is_yaml: bool,
) -> Response {
    let catalog = context.registry.catalog();
    let groups = match core {
        true => vec![(String::new(), vec!["v1".to_owned()])],
        false => super::groups::all_groups(&context.registry),
    };
    let items = groups.iter().map(|(group, versions)| Group {
        metadata: Metadata { name: group },
        versions: versions
            .iter()
            .map(|version| of_version(aggregator, context, &catalog, group, version))
            .collect(),
    });
    let list = GroupList {
        kind: "APIGroupDiscoveryList",
        api_version: format!("apidiscovery.k8s.io/{version}"),
        metadata: Metadata::default(),
        items: items.collect(),
    };
    let mut body = serde_json::to_vec(&list).expect("the discovery document always serializes");
    body.push(b'\n');
    if is_yaml {
        let list: Value = api::json::trusted::from_slice(&body).expect("the document is JSON");
        body = serde_saphyr::to_string(&api::json::Canonical(&list)).expect("JSON is also YAML").into_bytes();
    }
    let tag = digest(&body);
    let content_type = match version {
        _ if is_yaml => "application/yaml;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
        "v2" => "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList",
        _ => "application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList",
    };
    respond_with_etag(context, content_type, body.into(), &tag)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct GroupList<'a> {
    kind: &'a str,
    api_version: String,
    metadata: Metadata<'a>,
    items: Vec<Group<'a>>,
}

#[derive(Default, Serialize)]
struct Metadata<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
}

#[derive(Serialize)]
struct Group<'a> {
    metadata: Metadata<'a>,
    versions: Vec<Version<'a>>,
}

#[derive(Serialize)]
struct Version<'a> {
    version: &'a str,
    #[serde(skip_serializing_if = "Resources::is_empty")]
    resources: Resources<'a>,
    freshness: &'a str,
}

/// The resources of a group version, served locally or by an extension server.
#[derive(Serialize)]
#[serde(untagged)]
enum Resources<'a> {
    Own(Vec<ResourceDiscovery<'a>>),
    Aggregated(Vec<Value>),
}

impl Resources<'_> {
    fn is_empty(&self) -> bool {
        matches!(self, Self::Aggregated(all) if all.is_empty())
    }
}

#[derive(Serialize)]
struct Kind<'a> {
    group: &'a str,
    version: &'a str,
    kind: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ResourceDiscovery<'a> {
    resource: &'a str,
    response_kind: Kind<'a>,
    scope: &'a str,
    singular_resource: &'a str,
    verbs: &'a [String],
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    short_names: &'a [String],
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    categories: &'a [String],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subresources: Vec<Subresource<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Subresource<'a> {
    subresource: &'a str,
    response_kind: Kind<'a>,
    verbs: &'a [String],
}

fn of_version<'a>(
    aggregator: &Aggregator,
    context: &Context,
    catalog: &'a Catalog,
    group: &str,
    version: &'a str,
) -> Version<'a> {
    if !catalog.has_version(group, version)
        || aggregation::server_of(&context.registry, group, version).is_some()
    {
        let listed = aggregation::resources(aggregator, group, version);
        let freshness = if listed.is_some() { "Current" } else { "Stale" };
        let resources = listed.map(|listed| listed.to_vec()).unwrap_or_default();
        return Version { version, resources: Resources::Aggregated(resources), freshness };
    }
    let rows = catalog.rows().iter().filter(|r| r.group == group && r.version == version);
    let mut resources: Vec<ResourceDiscovery<'a>> = rows.map(|row| of_resource(row)).collect();
    resources.sort_by_key(|row| row.resource);
    Version { version, resources: Resources::Own(resources), freshness: "Current" }
}

/// Returns a `responseKind`. A built-in resource omits its own group and version.
fn kind<'a>(row: &Resource, group: &'a str, version: &'a str, kind: &'a str) -> Kind<'a> {
    if !row.is_custom() && row.group == group && row.version == version {
        return Kind { group: "", version: "", kind };
    }
    Kind { group, version, kind }
}

fn of_resource(row: &Resource) -> ResourceDiscovery<'_> {
    ResourceDiscovery {
        resource: &row.plural,
        response_kind: kind(row, &row.group, &row.version, &row.kind),
        scope: if row.namespaced { "Namespaced" } else { "Cluster" },
        singular_resource: &row.singular,
        verbs: row.listed_verbs(),
        short_names: &row.short_names,
        categories: &row.categories,
        subresources: row
            .subresources
            .iter()
            .map(|sub| Subresource {
                subresource: &sub.name,
                response_kind: kind(row, &sub.kind.group, &sub.kind.version, &sub.kind.kind),
                verbs: &sub.verbs,
            })
            .collect(),
    }
}
