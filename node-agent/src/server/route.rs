//! HTTP request routing.

use std::sync::Arc;

use api::revocation;
use bytes::Bytes;
use client::{Informer, Informers, error::chain, informer::Selection};
use futures::StreamExt;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::{Frame, Incoming};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use serde_json::json;
use tasks::TaskSet;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{
    bearer::Reviews,
    cadvisor,
    diagnosis::Diagnosis,
    in_process::StreamHandler,
    logs::{self, LogOptions},
    lookup::{self, Fault},
    machine, metrics, node_logs,
    stats::{self, Sampler},
    stream,
    tls::Caller,
};
use crate::{cri::v1, host_paths, limits, shared::Shared};

/// An HTTP response body.
pub type Body = UnsyncBoxBody<Bytes, std::io::Error>;

/// The server's request handlers and their state.
pub struct Routes {
    shared: Arc<Shared>,
    pods: Informer<Pod>,
    stream_handler: Option<StreamHandler>,
    tasks: TaskSet,
    sampler: Sampler,
    reviews: Reviews,
    diagnosis: Diagnosis,
    revoked: Informer<ConfigMap>,
}

/// Query parameters in their original order, including duplicates.
pub struct Query(Vec<(String, String)>);

impl Query {
    /// Parses the query string of a request.
    pub fn of(query: Option<&str>) -> Self {
        let pairs = query.unwrap_or("").split('&').filter(|p| !p.is_empty());
        let pair = |p: &str| {
            let (name, value) = p.split_once('=').unwrap_or((p, ""));
            (api::percent::decode(name, true), api::percent::decode(value, true))
        };
        Self(pairs.map(pair).collect())
    }

    /// The first value of a parameter.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str())
    }

    /// All values of a parameter.
    pub fn all(&self, name: &str) -> Vec<String> {
        self.0.iter().filter(|(n, _)| n == name).map(|(_, v)| v.clone()).collect()
    }

    /// The ports to forward. Their order determines the channels, so an invalid one cannot be skipped.
    fn ports(&self) -> Result<Vec<i32>, Fault> {
        let lists = [self.all("port"), self.all("ports")].concat();
        let parse = |text: &str| {
            let port = text.parse::<u16>().ok().filter(|port| *port > 0);
            port.map(i32::from)
                .ok_or_else(|| Fault::new(StatusCode::BAD_REQUEST, format!("invalid port: {text:?}")))
        };
        lists.iter().filter(|list| !list.is_empty()).flat_map(|list| list.split(',')).map(parse).collect()
    }

    /// Whether any of these parameters has a true value.
    pub fn is_set(&self, names: &[&str]) -> bool {
        names.iter().any(|name| matches!(self.get(name), Some("1" | "true" | "True" | "TRUE" | "t")))
    }
}

impl Routes {
    /// Creates the routes and starts watching the certificate revocation list.
    pub fn new(
        shared: Arc<Shared>,
        pods: Informer<Pod>,
        stream_handler: Option<StreamHandler>,
        tasks: TaskSet,
    ) -> Self {
        let by_name = Selection::of_fields(&format!("metadata.name={}", revocation::NAME));
        let informers = Informers::new(Arc::clone(shared.client.objects()), tasks.stop_signal().clone());
        let sampler = Sampler::new(shared.clock.now());
        let revoked = informers.select(by_name.within(revocation::NAMESPACE));
        let (reviews, diagnosis) = Default::default();
        Self { shared, pods, stream_handler, tasks, sampler, reviews, diagnosis, revoked }
    }

    /// Authorizes and handles a request.
    pub async fn handle(&self, caller: Option<&Caller>, request: Request<Incoming>) -> Response<Body> {
        let path = request.uri().path().trim_end_matches('/').to_owned();
        let parts: Vec<String> =
            path.split('/').skip(1).map(|part| api::percent::decode(part, false)).collect();
        let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
        let caller = match caller {
            Some(caller) if !caller.is_revoked(&self.revoked).await => Some(caller),
            _ => None,
        };
        if !caller.is_some_and(Caller::is_allowed)
            && let Err(fault) =
                self.reviews.admit(&self.shared, caller, request.headers(), request.method(), &parts).await
        {
            return text(fault.code, fault.message);
        }
        let get = request.method() == Method::GET || request.method() == Method::HEAD;
        let outcome = match parts.as_slice() {
            ["healthz", "ping" | "log"] if get => Ok(text(StatusCode::OK, "ok")),
            ["healthz"] | ["healthz", "syncloop"] if get => {
                Ok(match self.shared.health_checks.iter().find_map(|check| check()) {
                    Some(fault) => text(StatusCode::INTERNAL_SERVER_ERROR, fault),
                    None if parts.len() == 1 && Query::of(request.uri().query()).get("verbose").is_some() => {
                        text(StatusCode::OK, "[+]ping ok\n[+]log ok\n[+]syncloop ok\nhealthz check passed\n")
                    }
                    None => text(StatusCode::OK, "ok"),
                })
            }
            ["pods"] if get => Ok(self.list_pods()),
            ["configz"] if get => Ok(json_response(&super::configz::of(&self.shared.options))),
            ["metrics"] if get => Ok(text(StatusCode::OK, metrics::of_agent(&self.shared, &self.pods).await)),
            ["metrics", "cadvisor"] if get => {
                Ok(text(StatusCode::OK, cadvisor::of_containers(&self.shared).await))
            }
            ["metrics", "probes"] if get => Ok(text(StatusCode::OK, self.shared.probe_counts.render())),
            ["metrics", "resource"] if get => {
                Ok(text(StatusCode::OK, metrics::of_resources(&self.shared).await))
            }
            ["metrics", "node"] if get => {
                let now = self.shared.clock.now();
                let read = tokio::task::spawn_blocking(move || machine::read("/proc".as_ref(), now));
                Ok(text(StatusCode::OK, read.await.unwrap_or_default()))
            }
            ["metrics", page] if get && self.shared.metrics.iter().any(|(known, _)| known == page) => {
                Ok(text(StatusCode::OK, metrics::of_parts(&self.shared, page)))
            }
            ["stats", "summary"] if get || request.method() == Method::POST => {
                self.summary(&Query::of(request.uri().query())).await
            }
            ["logs", path @ ..] if get => {
                node_logs::serve(host_paths::node_logs(&self.shared.options), path).await
            }
            ["diagnosis"] if get => self.diagnose().await,
            ["keptLogs"] if get => self.retained_logs(&Query::of(request.uri().query())).await,
            ["containerLogs", namespace, pod, container] if get => {
                let query = Query::of(request.uri().query());
                self.logs(namespace, pod, container, &query).await
            }
            ["exec" | "attach", namespace, pod, container] => {
                self.exec_or_attach(request, parts[0], namespace, pod, "", container).await
            }
            ["exec" | "attach", namespace, pod, uid, container] => {
                self.exec_or_attach(request, parts[0], namespace, pod, uid, container).await
            }
            ["portForward", namespace, pod] => self.port_forward(request, namespace, pod, "").await,
            ["portForward", namespace, pod, uid] => self.port_forward(request, namespace, pod, uid).await,
            ["pods"] | ["stats", "summary"] | ["logs", ..] | ["containerLogs", _, _, _] => {
                Err(Fault::new(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed"))
            }
            _ => Err(Fault::new(StatusCode::NOT_FOUND, "404 page not found")),
        };
        outcome.unwrap_or_else(|fault| text(fault.code, fault.message))
    }

    async fn summary(&self, query: &Query) -> Result<Response<Body>, Fault> {
        let is_brief = query.get("only_cpu_and_memory") == Some("true");
        let summary = Box::pin(stats::summary(&self.shared, &self.sampler, is_brief)).await;
        Ok(json_response(&summary.map_err(|why| Fault::new(StatusCode::INTERNAL_SERVER_ERROR, why.message))?))
    }

    async fn diagnose(&self) -> Result<Response<Body>, Fault> {
        Ok(text(StatusCode::OK, self.diagnosis.run(&self.shared.options.diagnosis_command).await?))
    }

    fn list_pods(&self) -> Response<Body> {
        let pods = lookup::all(self.pods.list(), &self.shared.statics.read(), &self.shared.reporter);
        let items: Vec<&Pod> = pods.iter().map(AsRef::as_ref).collect();
        json_response(&json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items}))
    }

    async fn logs(
        &self,
        namespace: &str,
        pod: &str,
        container: &str,
        query: &Query,
    ) -> Result<Response<Body>, Fault> {
        let options = LogOptions::parse(query, self.shared.clock.now())?;
        let pod = lookup::pod(&self.shared, &self.pods, namespace, pod, "").await?;
        let log = lookup::log(&self.shared, &pod, container, options.previous).await?;
        let (sender, receiver) = mpsc::channel::<std::io::Result<Bytes>>(limits::LOG_CHUNKS_MAX);
        let runtime = Arc::clone(&self.shared.runtime);
        self.tasks.spawn_until_stopped("log stream", async move {
            // Report the error by aborting the body. Sending fails if the client has disconnected.
            if let Err(e) = logs::copy(&log, &options, &*runtime, &sender).await {
                let _ = sender.send(Err(e)).await;
            }
        });
        let frames = ReceiverStream::new(receiver).map(|chunk| chunk.map(Frame::data));
        Ok(response("text/plain", BodyExt::boxed_unsync(StreamBody::new(frames))))
    }

    async fn retained_logs(&self, query: &Query) -> Result<Response<Body>, Fault> {
        let Some(archive) = &self.shared.log_archive else {
            return Err(Fault::new(StatusCode::NOT_FOUND, "log retention is disabled on this node"));
        };
        let search = api::json::from_str(query.get("search").unwrap_or_default())
            .map_err(|why| Fault::new(StatusCode::BAD_REQUEST, format!("invalid search: {why}")))?;
        let failed = |why: String| Fault::new(StatusCode::INTERNAL_SERVER_ERROR, why);
        let found = archive.search(search).await.map_err(|why| failed(chain(&why)))?;
        let json = serde_json::to_vec(&found).map_err(|why| failed(why.to_string()))?;
        Ok(response("application/json", full(json)))
    }

    async fn exec_or_attach(
        &self,
        request: Request<Incoming>,
        verb: &str,
        namespace: &str,
        pod: &str,
        uid: &str,
        container: &str,
    ) -> Result<Response<Body>, Fault> {
        let query = Query::of(request.uri().query());
        let pod = lookup::pod(&self.shared, &self.pods, namespace, pod, uid).await?;
        let container_id = lookup::running(&self.shared, &pod, container).await?;
        let tty = query.is_set(&["tty"]);
        let stdin = query.is_set(&["input", "stdin"]);
        let stdout = query.is_set(&["output", "stdout"]);
        let stderr = query.is_set(&["error", "stderr"]) && !tty;
        let url = if verb == "attach" {
            self.shared.runtime.attach(v1::AttachRequest { container_id, tty, stdin, stdout, stderr }).await
        } else if stdin || stdout || stderr {
            let cmd = query.all("command");
            self.shared.runtime.exec(v1::ExecRequest { container_id, cmd, tty, stdin, stdout, stderr }).await
        } else {
            let why = "you must specify at least 1 of stdin, stdout, stderr";
            return Err(Fault::new(StatusCode::BAD_REQUEST, why));
        };
        self.open_stream(request, &url.map_err(Fault::of_runtime)?).await
    }

    async fn port_forward(
        &self,
        request: Request<Incoming>,
        namespace: &str,
        pod: &str,
        uid: &str,
    ) -> Result<Response<Body>, Fault> {
        let query = Query::of(request.uri().query());
        let pod = lookup::pod(&self.shared, &self.pods, namespace, pod, uid).await?;
        let pod_sandbox_id = lookup::sandbox(&self.shared, &pod).await?;
        let port = query.ports()?;
        let cri_request = v1::PortForwardRequest { pod_sandbox_id, port };
        let url = self.shared.runtime.port_forward(cri_request).await.map_err(Fault::of_runtime)?;
        self.open_stream(request, &url).await
    }

    async fn open_stream(&self, request: Request<Incoming>, url: &str) -> Result<Response<Body>, Fault> {
        match &self.stream_handler {
            Some(handler) => stream::hand_over(request, url, handler),
            None => stream::proxy(request, url, &self.tasks).await,
        }
    }
}

/// Creates a non-streaming body.
pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// A response with status 200 and the given content type.
pub fn response(content_type: &'static str, body: Body) -> Response<Body> {
    let mut reply = Response::new(body);
    reply.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    reply
}

fn text(code: StatusCode, message: impl Into<String>) -> Response<Body> {
    let mut reply = response("text/plain; version=0.0.4; charset=utf-8", full(message.into()));
    *reply.status_mut() = code;
    reply
}

fn json_response(value: &serde_json::Value) -> Response<Body> {
    response("application/json", full(value.to_string()))
}

#[cfg(test)]
mod tests {
    use super::Query;

    #[test]
    fn queries_keep_order_and_repetition() {
        let query = Query::of(Some("command=sh&command=-c&command=echo+a%20b%2Fc&input=1&tty=false"));
        assert_eq!(query.all("command"), ["sh", "-c", "echo a b/c"]);
        assert!(query.is_set(&["stdin", "input"]) && !query.is_set(&["tty"]));
        assert_eq!(query.get("none"), None);
        let ports =
            ["port=80,81&port=1", "port=x,80", "port=0"].map(|text| Query::of(Some(text)).ports().ok());
        assert_eq!(ports, [Some(vec![80, 81, 1]), None, None]);
        assert_eq!(Query::of(Some("a=%zz%")).get("a"), Some("%zz%"));
    }
}
