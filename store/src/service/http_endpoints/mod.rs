//! The plain HTTP endpoints: health, version and metrics at etcd's paths, and the [JSON gateway](gateway).
//!
//! | path | response | 200 when |
//! |---|---|---|
//! | `/health` | `{"health":"true","reason":""}` | no alarm is raised, unless it is one of `?exclude=NOSPACE`, and a linearizable read succeeds; with `?serializable=true` a local one |
//! | `/livez` | `ok` | this member can read |
//! | `/readyz` | `ok` | a linearizable read also succeeds, and the member is a voter and not damaged |
//! | `/livez/CHECK`, `/readyz/CHECK` | `ok` | that one check succeeds |
//! | `/version` | versions as JSON | always |
//! | `/metrics` | Prometheus metrics | always |
//!
//! The peer port serves only `/version` and `/members`.
//!
//! `?verbose` lists the checks, and `?exclude=CHECK` leaves one out.
//!
//! On the client port, `/health` and `/readyz` also fail until the member is [ready](Handle::ready), whatever
//! their parameters (invariant S11). `/livez` does not, and neither do the local checks on the metrics port,
//! as in etcd: liveness probes use them, and restarting a member does not help it catch up.

mod gateway;
mod metrics;

use std::convert::Infallible;
use std::sync::Arc;

use futures::future::join_all;
use http::request::Parts;
use http::{Method, Request, Response, StatusCode, header};
use prometheus_text::Format;
use serde_json::json;
use store_client::Outage;
use tonic::Status;
use tonic::service::{AxumBody, AxumRouter};
use tower::service_fn;

use super::ETCD_VERSION;
use crate::member::Handle;
use crate::metrics::calls::Calls;
pub use gateway::{add as add_gateway, json_paths};

/// The kind of listener that serves the endpoints.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Port {
    /// A listener that also serves the etcd API.
    Clients,
    /// A listener for only metrics and health.
    Metrics,
}

/// Adds the HTTP endpoints to a router. `calls` holds the member's gRPC counters.
pub fn add(router: AxumRouter, handle: &Handle, calls: &Arc<Calls>, port: Port) -> AxumRouter {
    const PATHS: [&str; 7] =
        ["/health", "/livez", "/livez/{check}", "/readyz", "/readyz/{check}", "/version", "/metrics"];
    let member = handle.clone();
    let router = router.fallback_service(service_fn(move |request: Request<AxumBody>| {
        let response =
            answer_options(&member, port, request.method()).unwrap_or_else(|| unknown_path(&request));
        std::future::ready(Ok::<_, Infallible>(response))
    }));
    PATHS.into_iter().fold(router, |router, path| {
        let (handle, calls) = (handle.clone(), calls.clone());
        let service = service_fn(move |request: Request<AxumBody>| {
            let (handle, calls) = (handle.clone(), calls.clone());
            let (parts, _body) = request.into_parts();
            async move { Ok::<_, Infallible>(serve(&handle, &calls, port, &parts).await) }
        });
        router.route_service(path, service)
    })
}

/// Adds the endpoints of the peer port to a router.
pub fn add_for_peers(router: AxumRouter, handle: &Handle) -> AxumRouter {
    let endpoints: [(_, fn(&Handle) -> _); 2] = [("/version", |_| version()), ("/members", members)];
    endpoints.into_iter().fold(router, |router, (path, endpoint)| {
        let handle = handle.clone();
        let service = service_fn(move |request: Request<AxumBody>| {
            let response = refuse_method(request.method()).unwrap_or_else(|| endpoint(&handle));
            std::future::ready(Ok::<_, Infallible>(response))
        });
        router.route_service(path, service)
    })
}

async fn serve(handle: &Handle, calls: &Calls, port: Port, request: &Parts) -> Response<AxumBody> {
    if let Some(response) =
        answer_options(handle, port, &request.method).or_else(|| refuse_method(&request.method))
    {
        return response;
    }
    let query = request.uri.query().unwrap_or_default();
    let verbose = query.split('&').any(|pair| pair == "verbose" || pair.starts_with("verbose="));
    let serializable = query.split('&').any(|pair| pair == "serializable=true");
    let excluded: Vec<&str> = query.split('&').filter_map(|pair| pair.strip_prefix("exclude=")).collect();
    let path = request.uri.path();
    let needs_ready = port == Port::Clients && !path.starts_with("/livez");
    for (root, all) in [("/livez", LIVE), ("/readyz", READY)] {
        let Some(rest) = path.strip_prefix(root) else { continue };
        let wanted: Vec<Check> = match rest.strip_prefix('/') {
            Some(one) => all.iter().copied().filter(|check| check.name() == one).collect(),
            None => all.iter().copied().filter(|check| !excluded.contains(&check.name())).collect(),
        };
        if wanted.is_empty() && !rest.is_empty() {
            return not_found();
        }
        let done = join_all(wanted.into_iter().map(|check| check.run(handle, needs_ready))).await;
        for (name, result) in &done {
            calls.checks.lock().entry((&root[1..], *name)).or_default().record(result.is_ok());
        }
        return checks(&done, verbose);
    }
    match path {
        "/health" => {
            let check = if serializable { Read::Local { needs_ready } } else { Read::Linearizable };
            health(handle, calls, check, &excluded).await
        }
        "/version" => version(),
        _ => {
            let accept =
                request.headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
            let format = Format::wanted(&accept.collect::<Vec<_>>().join(","));
            respond(StatusCode::OK, format.content_type(), metrics::text(handle, calls, format))
        }
    }
}

/// Returns the response to `OPTIONS` on the client port, which is the default health check of HAProxy.
fn answer_options(handle: &Handle, port: Port, method: &Method) -> Option<Response<AxumBody>> {
    (port == Port::Clients && method == Method::OPTIONS).then(|| {
        let is_serving = handle.is_ready() && !handle.is_stopped();
        text(if is_serving { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, String::new())
    })
}

/// Returns the error response for any method but GET and HEAD.
fn refuse_method(method: &Method) -> Option<Response<AxumBody>> {
    (method != Method::GET && method != Method::HEAD).then(|| {
        let mut refused = text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n".to_owned());
        refused.headers_mut().insert(header::ALLOW, header::HeaderValue::from_static("GET, HEAD"));
        refused
    })
}

fn version() -> Response<AxumBody> {
    let versions =
        json!({ "etcdserver": ETCD_VERSION, "etcdcluster": ETCD_VERSION, "storage": ETCD_VERSION });
    respond(StatusCode::OK, "application/json", versions.to_string())
}

fn members(handle: &Handle) -> Response<AxumBody> {
    let members = handle.raft().status().members;
    let members = members.iter().map(|(id, (member, votes))| {
        let mut fields = json!({ "id": id.0, "peerURLs": [member.peer_url] });
        for (name, is_set, value) in [
            ("isLearner", !votes, json!(true)),
            ("name", !member.name.is_empty(), json!(member.name)),
            ("clientURLs", !member.client_urls.is_empty(), json!(member.client_urls)),
        ] {
            if is_set {
                fields[name] = value;
            }
        }
        fields
    });
    let body = members.collect::<serde_json::Value>().to_string();
    let mut response = respond(StatusCode::OK, "application/json", body);
    let cluster = format!("{:x}", handle.cluster_id()).parse().expect("hex digits are a valid header");
    response.headers_mut().insert("x-etcd-cluster-id", cluster);
    response
}

/// The checks of `/livez`.
const LIVE: &[Check] = &[Check::SerializableRead];
/// The checks of `/readyz`. Free space is not among them, because restarting a member with a full disk does
/// not help.
const READY: &[Check] =
    &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

/// A health check, named as in etcd.
#[derive(Clone, Copy)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }

    async fn run(self, handle: &Handle, needs_ready: bool) -> (&'static str, Result<(), String>) {
        let wrong = |is: bool, what: &str| if is { Err(what.to_owned()) } else { Ok(()) };
        let result = match self {
            Self::DataCorruption | Self::NonLearner if handle.is_stopped() => {
                Err(Outage::Stopped.to_string())
            }
            // A member that is not ready knows neither the alarms nor its own role.
            Self::DataCorruption | Self::NonLearner if needs_ready && !handle.is_ready() => {
                Err(Outage::NotReady.to_string())
            }
            Self::DataCorruption => wrong(is_corrupt(handle), "alarm activated: CORRUPT"),
            Self::SerializableRead => read(handle, Read::Local { needs_ready }).await,
            Self::LinearizableRead => read(handle, Read::Linearizable).await,
            Self::NonLearner => {
                let members = handle.raft().status().members;
                let is_learner = members.get(&handle.member_id()).is_some_and(|(_, votes)| !votes);
                wrong(is_learner, "not supported for learner")
            }
        };
        (self.name(), result)
    }
}

/// Whether a `CORRUPT` alarm affects this member. One for a member that a majority outvoted does not.
fn is_corrupt(handle: &Handle) -> bool {
    let maintenance = handle.maintenance();
    maintenance.is_cluster_corrupt() || maintenance.corrupt_members().contains(&handle.member_id())
}

/// The read that a health check performs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Read {
    Linearizable,
    Local { needs_ready: bool },
}

/// Reads one key, which need not exist.
async fn read(handle: &Handle, kind: Read) -> Result<(), String> {
    if kind == (Read::Local { needs_ready: true }) && !handle.is_ready() {
        return Err(Outage::NotReady.to_string());
    }
    let result = match kind {
        Read::Linearizable => handle.get("health").await,
        Read::Local { .. } => handle.maintenance().inspect("health".into()).await,
    };
    result.map(drop).map_err(|error| error.to_string())
}

async fn health(handle: &Handle, calls: &Calls, kind: Read, excluded: &[&str]) -> Response<AxumBody> {
    let alarms = [("NOSPACE", handle.maintenance().no_space()), ("CORRUPT", is_corrupt(handle))];
    let raised = alarms.iter().find(|(name, is_on)| *is_on && !excluded.contains(name));
    let alarm = raised.map_or(Ok(()), |(name, _)| Err(format!("ALARM {name}")));
    let leader = match handle.leadership_now().leader {
        None if kind == Read::Linearizable => Err("RAFT NO LEADER".to_owned()),
        Some(_) | None => Ok(()),
    };
    let result = match alarm.and(leader) {
        Ok(()) => tokio::time::timeout(handle.options().request_timeout(), read(handle, kind))
            .await
            .unwrap_or_else(|_| Err("timed out".to_owned()))
            .map_err(|reason| format!("RANGE ERROR:{reason}")),
        refused => refused,
    };
    let (status, healthy, count) = match result {
        Ok(()) => (StatusCode::OK, "true", &calls.healthy),
        Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "false", &calls.unhealthy),
    };
    count.inc();
    let reason = result.err().unwrap_or_default();
    respond(status, "application/json", json!({ "health": healthy, "reason": reason }).to_string())
}

fn checks(done: &[(&str, Result<(), String>)], verbose: bool) -> Response<AxumBody> {
    let passed = done.iter().all(|(_, result)| result.is_ok());
    let mut body = String::new();
    if verbose || !passed {
        for (name, result) in done {
            let line = match result {
                Ok(()) => format!("[+]{name} ok\n"),
                Err(reason) => format!("[-]{name} failed: {reason}\n"),
            };
            body += &line;
        }
    }
    body += if passed { "ok\n" } else { "failed\n" };
    text(if passed { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, body)
}

/// Responds to an unknown path with `Unimplemented` for gRPC requests, or else 404.
fn unknown_path(request: &Request<AxumBody>) -> Response<AxumBody> {
    let kind = request.headers().get(header::CONTENT_TYPE);
    match kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        true => Status::unimplemented("").into_http(),
        false => not_found(),
    }
}

fn not_found() -> Response<AxumBody> {
    text(StatusCode::NOT_FOUND, "404 page not found\n".to_owned())
}

fn text(status: StatusCode, body: String) -> Response<AxumBody> {
    respond(status, "text/plain; charset=utf-8", body)
}

fn respond(status: StatusCode, kind: &'static str, body: String) -> Response<AxumBody> {
    let mut response = Response::new(AxumBody::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static(kind));
    response
}
