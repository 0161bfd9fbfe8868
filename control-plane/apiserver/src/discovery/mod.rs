//! Non-resource endpoints: health, version, API discovery and OpenAPI schemas.

pub mod aggregated;
pub mod groups;
pub mod health;
pub mod openapi;
pub mod zpages;

use std::sync::{Arc, OnceLock};

use api::Status;
use http::{HeaderValue, header};
use parking_lot::RwLock;
use prometheus_text::Format;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::{
    aggregation::{self, Aggregator},
    authn::{Authenticator, token::Issuer},
    context::Context,
    membership::{self, Membership},
    metrics::Metrics,
    readiness::Readiness,
    reply::{self, Reply, Response},
    report::Report,
};

/// Kubernetes version this server is compatible with.
pub const KUBERNETES_VERSION: &str = "1.37.0";

/// The path for inspecting encryption at rest and re-encrypting objects.
pub const ENCRYPTION: &str = "/kontiki/encryption";

/// The state needed to serve non-resource URLs, besides the registry.
pub struct Handler {
    /// Provides the groups and schemas of aggregated API servers.
    pub aggregator: Arc<Aggregator>,
    /// Provides the public service account keys.
    pub authenticator: Arc<Authenticator>,
    /// The state reported by health checks.
    pub readiness: Arc<Readiness>,
    /// The metrics served at `/metrics`.
    pub metrics: Arc<Metrics>,
    /// The hashes of the OpenAPI documents, recomputed when the set of served resources changes.
    pub documents: openapi::Documents,
    /// The pages `/flagz` and `/statusz`.
    pub pages: zpages::Pages,
    /// Adds and removes servers, if the embedding application supports it.
    pub membership: OnceLock<Box<dyn Membership>>,
    /// Metrics and health checks of the embedding application.
    pub reports: RwLock<Vec<Arc<dyn Report>>>,
}

/// Serves a non-resource path.
pub async fn serve(handler: &Handler, context: &Context) -> Reply {
    let path = context.what.path.trim_end_matches('/');
    if path == ENCRYPTION {
        return encryption(context).await;
    }
    if path == membership::PATH {
        let membership = handler.membership.get().ok_or_else(Status::no_such_resource)?;
        return membership::serve(membership.as_ref(), context).await;
    }
    if path == "/metrics" && context.what.verb == "delete" {
        handler.metrics.reset();
        return Ok(reply::text(200, "metrics reset\n"));
    }
    if context.what.verb != "get" && context.what.verb != "head" {
        return Err(reply::method_not_allowed());
    }
    let segments: Vec<&str> = path.split('/').skip(1).collect();
    if matches!(segments.as_slice(), ["apis"] | ["openapi", "v2" | "v3"]) {
        aggregation::catch_up(&handler.aggregator).await;
    }
    let response = match segments.as_slice() {
        [] | [""] => Ok(reply::json(200, &json!({"paths": paths(context)}))),
        ["healthz", "plugins", name @ ..] => Ok(health::plugins(handler, context, &name.join("/")).await),
        ["healthz" | "livez" | "readyz", ..] => Ok(health::serve(&handler.readiness, context).await),
        ["version"] => Ok(reply::json(200, &version(context.registry.catalog().version()))),
        ["flagz"] => handler.pages.flagz(context),
        ["statusz"] => handler.pages.statusz(context),
        ["metrics"] => Ok(exposition(context, metrics(handler, &context.registry))),
        ["metrics", "slis"] => Ok(health::indicators(&handler.readiness).await),
        ["metrics", component] => {
            component_metrics(handler, component).await.map(|text| exposition(context, text))
        }
        ["api"] => aggregated::or(&handler.aggregator, context, groups::core_versions, true),
        ["apis"] => aggregated::or(&handler.aggregator, context, groups::group_list, false),
        ["api", "v1"] => groups::resources(context, "", "v1"),
        ["apis", group] => groups::group(context, group),
        ["apis", group, version] => groups::resources(context, group, version),
        ["openapi", "v2"] => openapi::v2(handler, context).await,
        ["openapi", "v3"] => openapi::v3_index(handler, context).await,
        ["openapi", "v3", "api", version] => openapi::v3(handler, context, "", version).await,
        ["openapi", "v3", "apis", group, version] => openapi::v3(handler, context, group, version).await,
        [".well-known", "openid-configuration"] => issuer(handler, reply::JSON, Issuer::discovery),
        ["openid", "v1", "jwks"] => {
            issuer(handler, "application/jwk-set+json", |issuer| json!(issuer.jwks()))
        }
        _ => Err(Status::no_such_resource()),
    };
    if segments.first() == Some(&"apis") {
        // A custom resource is served shortly before its CRD is marked `Established`. Wait, so that a client
        // that finds the resource in discovery also sees that condition.
        context.registry.definitions_settled().await;
    }
    response
}

/// GET reports which keys the stored objects are encrypted with; POST re-encrypts those that do not match the
/// configuration. Requires permission for this non-resource URL.
async fn encryption(context: &Context) -> Reply {
    let registry = &context.registry;
    match context.what.verb.as_str() {
        "get" => Ok(reply::json(200, &registry.encryption_overview().await?)),
        "post" => {
            let from = context.query.get("from").unwrap_or_default();
            Ok(reply::json(200, &registry.reencrypt(from).await?))
        }
        _ => Err(reply::method_not_allowed()),
    }
}

fn paths(context: &Context) -> Vec<String> {
    let mut paths: Vec<String> =
        ["/api", "/api/v1", "/apis", "/healthz", "/livez", "/metrics", "/openapi/v2"]
            .into_iter()
            .chain([
                "/flagz",
                "/metrics/slis",
                "/statusz",
                "/openapi/v3",
                "/openid/v1/jwks",
                "/readyz",
                "/version",
                "/.well-known/openid-configuration",
            ])
            .map(str::to_owned)
            .collect();
    for (group, versions) in groups::all_groups(&context.registry) {
        paths.push(format!("/apis/{group}"));
        paths.extend(versions.iter().map(|version| format!("/apis/{group}/{version}")));
    }
    paths.sort();
    paths.dedup();
    paths
}

/// Serves a document of the service account issuer, which clients may cache for an hour.
fn issuer(
    handler: &Handler,
    media: &'static str,
    document: impl FnOnce(&Issuer) -> serde_json::Value,
) -> Reply {
    let issuer = handler.authenticator.issuer().ok_or_else(Status::no_such_resource)?;
    let mut response = reply::bytes(200, media, document(issuer).to_string());
    let caching = HeaderValue::from_static("public, max-age=3600");
    response.headers_mut().insert(header::CACHE_CONTROL, caching);
    Ok(response)
}

/// Builds the `/version` document. As in Kubernetes, `major` and `minor` report the binary's version, and the
/// emulation fields report the version being served.
fn version(served: api::KubernetesVersion) -> serde_json::Value {
    let mut numbers = KUBERNETES_VERSION.split('.');
    json!({
        "major": numbers.next(),
        "minor": numbers.next(),
        "emulationMajor": "1",
        "emulationMinor": served.minor().to_string(),
        "minCompatibilityMajor": "1",
        "minCompatibilityMinor": (served.minor() - 1).to_string(),
        "gitVersion": format!("v{KUBERNETES_VERSION}+kontiki{}", env!("CARGO_PKG_VERSION")),
        "gitCommit": "",
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "none",
        "compiler": "rustc",
        "platform": format!("{}/{}", std::env::consts::OS, api::architecture()),
    })
}

fn metrics(handler: &Handler, registry: &registry::Registry) -> String {
    handler.metrics.retain_served(&registry.catalog());
    let mut text = handler.metrics.text();
    handler.aggregator.write_metrics(&mut text);
    text.push_str(&crate::metrics::pod_security(registry));
    for report in handler.reports.read().iter() {
        report.metrics(&mut text);
    }
    text
}

/// Returns the metrics of another component in this process. Each component is scraped as a separate job.
async fn component_metrics(handler: &Handler, component: &str) -> Result<String, Status> {
    let page = handler.reports.read().iter().find_map(|report| report.component_metrics(component));
    let text = page.ok_or_else(Status::no_such_resource)?.await;
    text.ok_or_else(|| Status::unavailable("the component returned no metrics"))
}

/// Serves OpenMetrics text in the client's format. Tools such as `promtool` read only the older text format.
fn exposition(context: &Context, text: String) -> Response {
    let accept = context.headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    let format = Format::wanted(accept.unwrap_or_default());
    let text = match format {
        Format::Plain => prometheus_text::to_plain(&text),
        Format::OpenMetrics => text + "# EOF\n",
    };
    reply::bytes(200, format.content_type(), text)
}

/// Returns a document's ETag: its SHA-256 digest in uppercase hexadecimal.
pub fn digest(document: &[u8]) -> String {
    Sha256::digest(document).iter().map(|byte| format!("{byte:02X}")).collect()
}

/// Returns a document with its ETag, or 304 if `If-None-Match` matches.
pub fn respond_with_etag(
    context: &Context,
    content_type: &'static str,
    document: bytes::Bytes,
    tag: &str,
) -> Response {
    let quoted = format!("\"{tag}\"");
    let known = client_has(context, tag);
    let mut response = if known { reply::empty(304) } else { reply::bytes(200, content_type, document) };
    if known {
        // Omit `Content-Type`, because clients overwrite their cached headers with the headers of a 304
        // response.
        response.headers_mut().remove(header::CONTENT_TYPE);
    }
    if let Ok(value) = HeaderValue::from_str(&quoted) {
        response.headers_mut().insert(header::ETAG, value);
    }
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
    response
}

/// Whether `If-None-Match` names this ETag.
fn client_has(context: &Context, tag: &str) -> bool {
    let quoted = format!("\"{tag}\"");
    let sent = context.headers.get(header::IF_NONE_MATCH).and_then(|v| v.to_str().ok()).unwrap_or_default();
    sent.split(',').any(|t| t.trim() == quoted || t.trim() == tag)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_minimum_compatibility_version_precedes_the_served_one() {
        let version = version(api::KubernetesVersion::V1_37);
        assert_eq!([&version["minCompatibilityMajor"], &version["minCompatibilityMinor"]], ["1", "36"]);
    }
}
