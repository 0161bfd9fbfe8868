//! `/openapi/v2` and `/openapi/v3`, generated from the schema table and the catalog, and merged with the
//! documents of extension servers.
//!
//! The documents are large and rarely requested (kubectl caches them by hash), so they are generated on
//! demand. Only their hashes are cached, until the catalog changes. Generating a document takes many times its
//! size in memory, so requests take turns.

use std::sync::Arc;

use api::{
    Status,
    openapi::{self, ResourceDoc, SubresourceDoc},
    schema::Table,
};
use bytes::Bytes;
use http::{HeaderValue, header};
use parking_lot::Mutex;
use registry::{Catalog, Resource};

use super::{Handler, client_has, respond_with_etag};
use crate::{
    aggregation,
    context::Context,
    reply::{self, Reply},
    rest::negotiate,
};

/// A cache of the OpenAPI document hashes, valid until the set of served resources changes.
#[derive(Default)]
pub struct Documents {
    hashes: Mutex<Option<CachedHashes>>,
    /// The ETag of the last v2 document in JSON, and in protobuf.
    v2_tags: Mutex<[Option<CachedTag>; 2]>,
    /// Held while a document is generated, even if its request has been canceled.
    v2_turn: Arc<tokio::sync::Mutex<()>>,
    /// Separate from `v2_turn`, so that kubectl does not wait for the much larger v2 document.
    v3_turn: Arc<tokio::sync::Mutex<()>>,
}

struct CachedHashes {
    catalog: Arc<Catalog>,
    /// Pairs of path under `/openapi/v3` and hash.
    hashes: Arc<Vec<(String, String)>>,
}

/// The ETag of a v2 document, with the inputs from which the document was generated.
struct CachedTag {
    catalog: Arc<Catalog>,
    /// The fingerprints of the extension servers' documents.
    extensions: Vec<String>,
    tag: String,
}

impl Documents {
    fn v2_tag(&self, protobuf: bool, catalog: &Arc<Catalog>, extensions: &[String]) -> Option<String> {
        let tags = self.v2_tags.lock();
        let known = tags[usize::from(protobuf)].as_ref()?;
        (Arc::ptr_eq(&known.catalog, catalog) && known.extensions == extensions).then(|| known.tag.clone())
    }

    fn known(&self, catalog: &Arc<Catalog>) -> Option<Arc<Vec<(String, String)>>> {
        let known = self.hashes.lock();
        known.as_ref().filter(|known| Arc::ptr_eq(&known.catalog, catalog)).map(|known| known.hashes.clone())
    }

    fn cache_hashes(&self, catalog: &Arc<Catalog>, hashes: &Arc<Vec<(String, String)>>) {
        *self.hashes.lock() = Some(CachedHashes { catalog: catalog.clone(), hashes: hashes.clone() });
    }
}

fn as_strs(list: &[String]) -> Vec<&str> {
    list.iter().map(String::as_str).collect()
}

fn describe(row: &Resource) -> ResourceDoc<'_> {
    let own = row.gvk();
    let subresources = row.subresources.iter().map(|sub| SubresourceDoc {
        name: &sub.name,
        api_version: if sub.kind == own { "" } else { api_version(&sub.kind.group, &sub.kind.version) },
        kind: if sub.kind == own { "" } else { &sub.kind.kind },
        verbs: as_strs(&sub.verbs),
    });
    ResourceDoc {
        table: match &row.schema {
            Some(schema) => schema.table(),
            None => Table::builtin(),
        },
        group: &row.group,
        version: &row.version,
        kind: &row.kind,
        list_kind: &row.list_kind,
        plural: &row.plural,
        namespaced: row.namespaced,
        verbs: as_strs(&row.verbs),
        subresources: subresources.collect(),
    }
}

/// Returns the `apiVersion` of a subresource whose kind differs from its parent's.
fn api_version(group: &str, version: &str) -> &'static str {
    match (group, version) {
        ("autoscaling", _) => "autoscaling/v1",
        ("policy", _) => "policy/v1",
        ("authentication.k8s.io", _) => "authentication.k8s.io/v1",
        _ => "v1",
    }
}

fn is_described(row: &Resource) -> bool {
    row.schema.is_some()
}

fn group_document(catalog: &Catalog, group: &str, version: &str) -> Bytes {
    let rows = catalog.rows().iter().filter(|r| r.group == group && r.version == version && is_described(r));
    let docs: Vec<ResourceDoc<'_>> = rows.map(|row| describe(row)).collect();
    serde_json::to_vec(&openapi::v3::group_document(&docs)).expect("a JSON value always serializes").into()
}

fn versions(catalog: &Catalog) -> Vec<(String, String)> {
    let mut found: Vec<(String, String)> = Vec::new();
    for row in catalog.rows() {
        let name = (row.group.clone(), row.version.clone());
        if !found.contains(&name) {
            found.push(name);
        }
    }
    found
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|_| Status::internal("failed to generate an OpenAPI document"))
}

async fn hashes(handler: &Handler, context: &Context) -> Result<Arc<Vec<(String, String)>>, Status> {
    let catalog = context.registry.catalog();
    let documents = &handler.documents;
    if let Some(known) = documents.known(&catalog) {
        return Ok(known);
    }
    let turn = documents.v3_turn.clone().lock_owned().await;
    if let Some(known) = documents.known(&catalog) {
        return Ok(known);
    }
    let of = catalog.clone();
    let (created, _turn) = blocking(move || {
        let hash = |(group, version): (String, String)| {
            let document = group_document(&of, &group, &version);
            (openapi::v3::path(&group, &version), openapi::v3::hash(&document))
        };
        (Arc::new(versions(&of).into_iter().map(hash).collect::<Vec<_>>()), turn)
    })
    .await?;
    documents.cache_hashes(&catalog, &created);
    Ok(created)
}

/// Serves the index at `/openapi/v3`.
pub async fn v3_index(handler: &Handler, context: &Context) -> Reply {
    let hashes = hashes(handler, context).await?;
    aggregation::catch_up(&handler.aggregator).await;
    let others = aggregation::openapi::v3_index(&handler.aggregator);
    let own = hashes.iter().filter(|(path, _)| is_local(context, path));
    // If a path appears twice in the index, the last entry wins. List this server's own documents after those
    // of extension servers, because they take precedence when served.
    let index =
        openapi::v3::index(others.iter().chain(own).map(|(path, hash)| (path.as_str(), hash.as_str())));
    Ok(reply::json(200, &index))
}

/// Whether this server serves the group version of a path under `/openapi/v3`.
fn is_local(context: &Context, path: &str) -> bool {
    aggregation::extension_server(&context.registry, &format!("/{path}")).is_none()
}

/// The `Cache-Control` value of a document that is requested by its current hash.
const CACHE_FOREVER: &str = "public, immutable";

/// Serves `/openapi/v3/api/v1` and `/openapi/v3/apis/<group>/<version>`. If the request includes the hash,
/// the response may be cached forever.
pub async fn v3(handler: &Handler, context: &Context, group: &str, version: &str) -> Reply {
    let path = openapi::v3::path(group, version);
    let hashes = hashes(handler, context).await?;
    let Some((_, hash)) = hashes.iter().find(|(known, _)| *known == path && is_local(context, known)) else {
        aggregation::catch_up(&handler.aggregator).await;
        let document = aggregation::openapi::v3_document(&handler.aggregator, group, version).await?;
        let tag = openapi::v3::hash(&document);
        let mut response = respond_with_etag(context, reply::JSON, document, &tag);
        let requested = context.query.get("hash").filter(|hash| !hash.is_empty());
        let index = aggregation::openapi::v3_index(&handler.aggregator);
        if index.iter().any(|(listed, hash)| *listed == path && requested == Some(hash.as_str())) {
            response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static(CACHE_FOREVER));
        }
        return Ok(response);
    };
    let requested = context.query.get("hash");
    if let Some(stale) = requested.filter(|h| h != hash && !h.is_empty()) {
        tracing::debug!(stale, "a stale OpenAPI document was requested");
        let mut response = reply::empty(301);
        if let Ok(location) = HeaderValue::from_str(&format!("/openapi/v3/{path}?hash={hash}")) {
            response.headers_mut().insert(header::LOCATION, location);
        }
        return Ok(response);
    }
    let catalog = context.registry.catalog();
    let (group, version) = (group.to_owned(), version.to_owned());
    let turn = handler.documents.v3_turn.clone().lock_owned().await;
    let (document, _) = blocking(move || (group_document(&catalog, &group, &version), turn)).await?;
    let mut response = respond_with_etag(context, reply::JSON, document, hash);
    if requested.is_some() {
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static(CACHE_FOREVER));
    }
    Ok(response)
}

/// Serves `/openapi/v2`, as JSON or in the protobuf encoding that client-go prefers.
pub async fn v2(handler: &Handler, context: &Context) -> Reply {
    let protobuf = negotiate::parse_accept(&context.headers)
        .iter()
        .find_map(|range| match range.media.as_str() {
            media if media.starts_with("application/com.github.proto-openapi.spec.v2") => Some(true),
            "application/json" | "application/*" | "*/*" => Some(false),
            _ => None,
        })
        .unwrap_or(false);
    let catalog = context.registry.catalog();
    aggregation::catch_up(&handler.aggregator).await;
    let others = aggregation::openapi::v2_documents(&handler.aggregator).await;
    let extensions: Vec<String> = others.iter().map(|other| other.fingerprint()).collect();
    let content_type = if protobuf { openapi::gnostic::MEDIA_TYPE } else { reply::JSON };
    if let Some(tag) = handler.documents.v2_tag(protobuf, &catalog, &extensions)
        && client_has(context, &tag)
    {
        return Ok(respond_with_etag(context, content_type, Bytes::new(), &tag));
    }
    let turn = handler.documents.v2_turn.clone().lock_owned().await;
    let of = catalog.clone();
    let (document, tag) = blocking(move || {
        let _turn = turn;
        let rows = of.rows().iter().filter(|row| is_described(row));
        let docs: Vec<ResourceDoc<'_>> = rows.map(|row| describe(row)).collect();
        let mut document = openapi::v2::document(&docs);
        others.iter().for_each(|other| other.merge_into(&mut document));
        let bytes = match protobuf {
            true => openapi::gnostic::encode(&document),
            false => serde_json::to_vec(&document).expect("a JSON value always serializes"),
        };
        let tag = openapi::v3::hash(&bytes);
        (bytes, tag)
    })
    .await?;
    let response = respond_with_etag(context, content_type, document.into(), &tag);
    handler.documents.v2_tags.lock()[usize::from(protobuf)] = Some(CachedTag { catalog, extensions, tag });
    Ok(response)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use registry::Registry;
    use store_client::memory::MemoryKv;
    use tokio::time::timeout;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::{Options, authn::Identity, query::Query, request, server::HandlerChain};

    #[tokio::test]
    async fn documents_are_generated_in_turns_unless_the_client_has_them() {
        const WAIT: Duration = Duration::from_secs(1);
        let (kv, shutdown) = (Arc::new(MemoryKv::new()), CancellationToken::new());
        let registry = Registry::start(kv, registry::Options::default(), shutdown.clone()).await.unwrap();
        registry.ready().await.unwrap();
        let handler = HandlerChain::new(registry.clone(), None, &Options::default()).unwrap().discovery;
        let query = Query::parse("");
        let mut context = Context {
            registry,
            lifecycle: Arc::default(),
            requester: Identity::new("ann", &[]),
            what: request::parse(&http::Method::GET, "/openapi/v2", &query).unwrap(),
            query,
            headers: http::HeaderMap::new(),
            remote: None,
            warnings: Arc::default(),
        };
        // Paused time does not advance during a blocking task, so only a request that waits can time out.
        tokio::time::pause();
        let v2_turn = Arc::clone(&handler.documents.v2_turn).lock_owned().await;
        let v3_turn = Arc::clone(&handler.documents.v3_turn).lock_owned().await;
        assert!(timeout(WAIT, v2(&handler, &context)).await.is_err());
        assert!(timeout(WAIT, v3_index(&handler, &context)).await.is_err());
        drop(v3_turn);
        assert!(timeout(WAIT, v3(&handler, &context, "apps", "v1")).await.unwrap().is_ok());
        drop(v2_turn);
        let _v3_turn = Arc::clone(&handler.documents.v3_turn).lock_owned().await;
        assert!(timeout(WAIT, v3(&handler, &context, "apps", "v1")).await.is_err());
        let response = timeout(WAIT, v2(&handler, &context)).await.unwrap().unwrap();
        context.headers.insert(header::IF_NONE_MATCH, response.headers()[header::ETAG].clone());
        let _v2_turn = Arc::clone(&handler.documents.v2_turn).lock_owned().await;
        let response = timeout(WAIT, v2(&handler, &context)).await.unwrap().unwrap();
        assert_eq!(response.status().as_u16(), 304);
        context.headers.insert(header::IF_NONE_MATCH, HeaderValue::from_static("outdated"));
        assert!(timeout(WAIT, v2(&handler, &context)).await.is_err());
        shutdown.cancel();
    }

    #[test]
    fn a_cached_tag_is_valid_only_for_its_format_and_inputs() {
        let (documents, catalog) = (Documents::default(), Arc::new(Catalog::default()));
        let cached = CachedTag { catalog: catalog.clone(), extensions: Vec::new(), tag: "a".to_owned() };
        documents.v2_tags.lock()[0] = Some(cached);
        assert_eq!(documents.v2_tag(false, &catalog, &[]).as_deref(), Some("a"));
        assert_eq!(documents.v2_tag(true, &catalog, &[]), None);
        assert_eq!(documents.v2_tag(false, &Arc::new(Catalog::default()), &[]), None);
        assert_eq!(documents.v2_tag(false, &catalog, &["changed".to_owned()]), None);
    }
}
