//! Injects faults into a client's REST and gRPC requests.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, future::BoxFuture};
use http::{
    HeaderMap, HeaderValue, Request, Response, StatusCode,
    header::{CONTENT_TYPE, UPGRADE},
    request::Parts,
};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, Full, Limited, StreamBody};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::sleep;
use tonic::{Code, Status, body::Body, metadata::MetadataValue};

use crate::{
    Call, Disruption, Run, Scheduled, Shared, Target, Topic, call,
    faults::Action,
    limits::{BODY_BYTES_MAX, BODY_CHARS_SHOWN, POLL, SINGLE_FAULT_MS, WORKLOAD_RETRY},
    run::Milestone,
};

/// The result of a proxied request. An error must reset the client's stream or connection.
pub type Reply = Result<Response<Body>, Status>;
/// The resources watched on one stream.
type Watched = Arc<Mutex<BTreeSet<String>>>;

/// A write that has timed out, but is still on its way to the server.
pub(crate) struct LateWrite {
    controller: usize,
    parts: Parts,
    body: Bytes,
    at_ms: u64,
}

/// The connection from the proxy to the API servers.
pub trait Upstream: Send + Sync {
    /// Sends a request with the client's identity.
    fn send(&self, request: Request<Body>) -> BoxFuture<'_, Reply>;

    /// Receives the outcome of each request that was sent.
    fn completed(&self, _call: &Call, _status: &Status) {}
}

/// Forwards a request of `client`, and applies the faults that it triggers.
pub fn forward<'a>(
    run: &'a Shared,
    client: Option<usize>,
    upstream: &'a dyn Upstream,
    request: Request<Body>,
) -> BoxFuture<'a, Reply> {
    Box::pin(async move {
        let (parts, body) = request.into_parts();
        let (bytes, stream) = match call::grpc_method(&parts) {
            Some("Watch") => (Bytes::new(), Some(body)),
            _ => (read(body).await?, None),
        };
        let call = Call::of(&parts, &bytes).detect_lock(&bytes, &mut run.lock().leader_lock);
        // Faults apply to HTTP streams. Fabric8 repeats a watch over HTTP if its WebSocket handshake gets status
        // 200, but only once that response has ended.
        let upgrade = parts.headers.get(UPGRADE).map(HeaderValue::as_bytes);
        if call.verb == "watch" && upgrade.is_some_and(|to| to.eq_ignore_ascii_case(b"websocket")) {
            return Ok(Response::default());
        }
        let fault = run.lock().before_request(client, &call);
        let exchange = Exchange { run, client, upstream, call, parts, bytes };
        let body = stream.unwrap_or_else(|| exchange.body());
        match (client, fault) {
            (None, _) if exchange.call.is_write() => exchange.write_for_workload().await,
            (None, _) => exchange.send(&exchange.parts, body).await,
            (Some(controller), Some(fault)) => exchange.inject(controller, fault.action, fault.for_ms).await,
            (Some(controller), None) if exchange.call.verb == "watch" => {
                exchange.watch(controller, body).await
            }
            (Some(controller), None) => exchange.send_or_list_stale(controller, body).await,
        }
    })
}

/// Executes a write of `controller` that timed out earlier, once it has been retried or the run's timeout has
/// passed. A driver that injects late writes calls this periodically.
pub fn execute_late_write<'a>(
    run: &'a Shared,
    controller: usize,
    upstream: &'a dyn Upstream,
) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let exchange = {
            let mut state = run.lock();
            let Some(index) = state.late_writes.iter().position(|write| {
                let retry = (controller, Call::of(&write.parts, &write.body).target());
                let is_pending = state.activity.awaited_retries.contains(&retry);
                let wait_ms = if is_pending { state.criteria.patience.timeout_ms } else { 0 };
                write.controller == controller && state.now_ms() >= write.at_ms + wait_ms
            }) else {
                return;
            };
            let LateWrite { parts, body, .. } = state.late_writes.remove(index);
            let call = Call::of(&parts, &body);
            state.fault(format!("the `{call}` that timed out reaches the server"), 0);
            Exchange { run, client: Some(controller), upstream, call, parts, bytes: body }
        };
        // The controller never sees this response, so it changes nothing about its retries.
        let request = Request::from_parts(exchange.parts.clone(), exchange.body());
        let reply = async { outcome(upstream.send(request).await?).await }.await;
        let (Ok((_, status)) | Err(status)) = &reply;
        exchange.note(&mut run.lock(), status);
    })
}

struct Exchange<'a> {
    run: &'a Shared,
    client: Option<usize>,
    upstream: &'a dyn Upstream,
    call: Call,
    parts: Parts,
    /// The request's body, unless that is a stream.
    bytes: Bytes,
}

impl Exchange<'_> {
    fn body(&self) -> Body {
        Body::new(Full::new(self.bytes.clone()))
    }

    /// Lets a controller's fault precede the write that triggers it. Retries status 500, which the controller's
    /// webhook causes while it is down. The run's timeout bounds both waits.
    async fn write_for_workload(&self) -> Reply {
        let is_due = |run: &Run| {
            run.scheduled
                .iter()
                .any(|fault| fault.target == Target::Controller && fault.at_ms <= run.now_ms())
        };
        while is_due(&self.run.lock()) {
            sleep(POLL).await;
        }
        loop {
            let response = self.send(&self.parts, self.body()).await?;
            if response.status() != StatusCode::INTERNAL_SERVER_ERROR || !self.run.lock().outcome.has_faults()
            {
                return Ok(response);
            }
            sleep(WORKLOAD_RETRY).await;
        }
    }

    async fn inject(&self, controller: usize, action: Action, for_ms: u64) -> Reply {
        let Self { run, call, parts, .. } = self;
        let fail = |text: String| {
            let mut run = run.lock();
            run.fault(text, 0);
            run.activity.awaited_retries.insert((controller, call.target()));
        };
        if action == Action::Reject {
            fail(format!("`{call}` is rejected with status 500"));
            let message = "Internal error occurred: injected fault";
            return Ok(match call::grpc_method(parts) {
                Some(_) => Status::internal(message).into_http(),
                None => respond(StatusCode::INTERNAL_SERVER_ERROR, &failure(500, "InternalError", message)),
            });
        }
        if action == Action::ExecuteLate {
            fail(format!("`{call}` times out with status 504"));
            let (mut run, parts, body) = (run.lock(), parts.clone(), self.bytes.clone());
            let at_ms = run.now_ms() + for_ms;
            run.late_writes.push(LateWrite { controller, parts, body, at_ms });
            let message = "Timeout: request did not complete within the allotted timeout";
            return Ok(respond(StatusCode::GATEWAY_TIMEOUT, &failure(504, "Timeout", message)));
        }
        if action == Action::Delay {
            run.lock().fault(format!("`{call}` is delayed by {for_ms} ms"), for_ms);
            sleep(Duration::from_millis(for_ms)).await;
            return self.send(parts, self.body()).await;
        }
        let response = self.send(parts, self.body()).await?;
        let stale_at = match action {
            Action::Crash { stale_at } => stale_at,
            Action::KillLeader => None,
            _ => {
                if action == Action::KillServer {
                    let (how, target) = (Disruption::Kill, Target::ControllersServer);
                    run.lock().schedule(Scheduled { at_ms: 0, for_ms, how, target, controller });
                    while run.lock().scheduled.iter().any(|fault| fault.target == target) {
                        sleep(POLL).await;
                    }
                }
                fail(format!("the response to `{call}` is lost"));
                return Err(Status::unavailable("the response was lost"));
            }
        };
        // A plain crash would pass without testing the stale list.
        if stale_at.is_some_and(|index| index >= run.lock().milestones.len()) {
            return Ok(response);
        }
        crash(&mut run.lock(), controller, for_ms, stale_at);
        std::future::pending().await
    }

    async fn send_or_list_stale(&self, controller: usize, body: Body) -> Reply {
        if let Some((parts, revision)) = self.stale_list(controller) {
            let response = self.send(&parts, Body::empty()).await?;
            // A lagging server never reports a compacted revision, so fall back to the current one.
            if response.status().is_success() {
                let mut run = self.run.lock();
                let text = format!("`{}` is served by a server that lags at revision {revision}", self.call);
                run.fault(text, SINGLE_FAULT_MS);
                run.outcome.has_stale_list = true;
                let until_ms = run.now_ms() + SINGLE_FAULT_MS;
                let fault = run.watch_faults.entry(self.call.resource.clone()).or_default();
                fault.held_until_ms = fault.held_until_ms.max(until_ms);
                return Ok(response);
            }
        }
        self.send(&self.parts, body).await
    }

    /// Rewrites a list that accepts any revision, if the controller is connected to a lagging server.
    fn stale_list(&self, controller: usize) -> Option<(Parts, i64)> {
        if self.call.verb != "list" || call::parameter(&self.parts, "resourceVersion") != Some("0") {
            return None;
        }
        let mut run = self.run.lock();
        run.outcome.profile.listed_at_any_revision.insert(self.call.resource.clone());
        let (now_ms, lag_ms) = (run.now_ms(), run.takeover_ms() + SINGLE_FAULT_MS);
        let (Milestone { revision, resource, .. }, until_ms) = run.stale_lists.get_mut(&controller)?;
        if now_ms >= *until_ms.get_or_insert(now_ms + lag_ms)
            || resource.as_ref().is_some_and(|resource| *resource != self.call.resource)
        {
            return None;
        }
        let others = self.parts.uri.query()?.split('&').filter(|pair| !pair.starts_with("resourceVersion"));
        let (path, others) = (self.parts.uri.path(), others.collect::<Vec<_>>().join("&"));
        let mut parts = self.parts.clone();
        parts.uri =
            format!("{path}?resourceVersionMatch=Exact&resourceVersion={revision}&{others}").parse().ok()?;
        Some((parts, *revision))
    }

    async fn watch(&self, controller: usize, mut body: Body) -> Reply {
        let (run, watched) = (self.run.clone(), Watched::default());
        let is_rest = call::grpc_method(&self.parts).is_none();
        let key = (controller, self.call.resource.clone());
        if is_rest {
            if self.take_expiry(&key) {
                return Ok(respond(StatusCode::OK, &json!({"type": "ERROR", "object": expired()})));
            }
            add_watch(&run, &watched, key.1.clone());
        } else {
            let (run, watched) = (run.clone(), watched.clone());
            body = Body::new(body.map_frame(move |frame| {
                if let Some(resource) = frame.data_ref().and_then(|data| call::watched_resource(data)) {
                    add_watch(&run, &watched, resource);
                }
                frame
            }));
        }
        let deliver = move |frame| {
            let (run, watched, key) = (run.clone(), watched.clone(), key.clone());
            async move {
                if release(&run, &watched).await {
                    return Some(frame);
                }
                if !is_rest {
                    return Some(expired_trailers().map(Frame::trailers));
                }
                // The stream may be in any encoding, so the status is sent when the watch is resumed.
                *run.lock().expired.entry(key).or_default() += 1;
                None
            }
        };
        let response = self.send(&self.parts, body).await?;
        Ok(response.map(|body| {
            let frames = BodyStream::new(body).scan((), move |(), frame| deliver(frame));
            Body::new(StreamBody::new(frames))
        }))
    }

    /// Returns whether this request resumes a watch that has expired.
    fn take_expiry(&self, key: &(usize, String)) -> bool {
        let mut run = self.run.lock();
        let Some(count @ 1..) = run.expired.get_mut(key) else { return false };
        *count -= 1;
        let resumes = !matches!(call::parameter(&self.parts, "resourceVersion"), None | Some("" | "0"))
            && call::parameter(&self.parts, "sendInitialEvents") != Some("true");
        if resumes {
            self.record(&mut run, &Status::unknown("410 Expired"));
        }
        resumes
    }

    async fn send(&self, parts: &Parts, body: Body) -> Reply {
        let reply = match self.upstream.send(Request::from_parts(parts.clone(), body)).await {
            Ok(response) => outcome(response).await,
            Err(status) => Err(status),
        };
        let (Ok((_, status)) | Err(status)) = &reply;
        self.upstream.completed(&self.call, status);
        self.record(&mut self.run.lock(), status);
        Ok(reply?.0)
    }

    fn record(&self, run: &mut Run, status: &Status) {
        let call = &self.call;
        // Plugins, which use gRPC, are given a short Lease.
        if call.resource == "leases" && call::grpc_method(&self.parts).is_none() {
            run.outcome.profile.has_leases = true;
            run.lease.clone_from(&call.name);
        }
        if call.is_housekeeping() {
            return;
        }
        let is_transient = match status.code() {
            // For a creation, status 409 means that the object exists.
            Code::Aborted => call.verb != "create",
            code => {
                matches!(code, Code::Unavailable | Code::Unknown | Code::Internal | Code::DeadlineExceeded)
            }
        };
        match self.client {
            Some(index) if is_transient => _ = run.activity.awaited_retries.insert((index, call.target())),
            // The retry is only the first request of a new attempt.
            Some(index) if run.activity.awaited_retries.remove(&(index, call.target())) => {
                (run.activity.retried_ms, run.activity.reacted_ms) = (run.now_ms(), run.now_ms());
            }
            _ => {}
        }
        self.note(run, status);
    }

    fn note(&self, run: &mut Run, status: &Status) {
        let call = &self.call;
        if call.is_write() || !matches!(status.code(), Code::Ok | Code::NotFound) {
            let outcome = if status.code() == Code::Ok { "ok" } else { status.message() };
            let body = if run.criteria.shows_bodies { show(&self.bytes) } else { String::new() };
            run.note_request(
                Topic::Client(run.name(self.client).to_owned()),
                format!("{call} -> {outcome}"),
                body,
            );
        }
    }
}

fn crash(run: &mut Run, controller: usize, for_ms: u64, stale_at: Option<usize>) {
    let (how, target) = (Disruption::Kill, Target::Controller);
    run.schedule(Scheduled { at_ms: 0, for_ms, how, target, controller });
    if let Some(milestone) = stale_at.and_then(|index| run.milestones.get(index).cloned()) {
        run.stale_lists.insert(controller, (milestone, None));
    }
}

fn add_watch(run: &Shared, watched: &Watched, resource: String) {
    if resource != "leases" {
        run.lock().outcome.profile.watched.insert(resource.clone());
        watched.lock().insert(resource);
    }
}

/// Waits until a watch event may be delivered. Returns false if the watch must expire instead.
async fn release(run: &Shared, watched: &Watched) -> bool {
    let mut expires = false;
    loop {
        {
            let (run, mut is_held) = (run.lock(), false);
            for fault in watched.lock().iter().filter_map(|resource| run.watch_faults.get(resource)) {
                is_held |= run.now_ms() < fault.held_until_ms;
                expires |= run.now_ms() < fault.expiring_until_ms;
            }
            if !is_held {
                return !expires;
            }
        }
        sleep(POLL).await;
    }
}

/// Returns the response, and its outcome as a gRPC status.
async fn outcome(response: Response<Body>) -> Result<(Response<Body>, Status), Status> {
    let code = match response.status().as_u16() {
        ..400 => {
            let status = Status::from_header_map(response.headers()).unwrap_or_else(|| Status::ok(""));
            return Ok((response, status));
        }
        403 => Code::PermissionDenied,
        404 => Code::NotFound,
        409 => Code::Aborted,
        503 => Code::Unavailable,
        429 | 500.. => Code::Unknown,
        _ => Code::InvalidArgument,
    };
    let (parts, body) = response.into_parts();
    let bytes = read(body).await?;
    let status = decode(&bytes).unwrap_or_default();
    let status = Status::new(code, status["message"].as_str().unwrap_or(&parts.status.to_string()));
    Ok((Response::from_parts(parts, Body::new(Full::new(bytes))), status))
}

/// Decodes JSON, or protobuf that names its kind or is a Status.
fn decode(body: &[u8]) -> Option<Value> {
    let kind = api::GroupVersionKind::from_api_version("v1", "Status");
    api::json::from_slice(body)
        .or_else(|_| api::protobuf::decode(api::schema::Table::builtin(), &kind, body))
        .ok()
}

/// Renders a request body for the timeline.
fn show(body: &[u8]) -> String {
    let Some(mut document) = decode(body) else {
        return String::from_utf8_lossy(body).chars().take(BODY_CHARS_SHOWN).collect();
    };
    document.get_mut("metadata").and_then(Value::as_object_mut).map(|fields| fields.remove("managedFields"));
    format!("{document:#}").chars().take(BODY_CHARS_SHOWN).collect()
}

async fn read(body: Body) -> Result<Bytes, Status> {
    Ok(BodyExt::collect(Limited::new(body, BODY_BYTES_MAX)).await.map_err(Status::from_error)?.to_bytes())
}

fn expired() -> Value {
    failure(410, "Expired", "too old resource version")
}

/// Returns the trailers that end every watch on a gRPC stream with status 410.
fn expired_trailers() -> Result<HeaderMap, Status> {
    let (mut status, mut trailers) = (Status::out_of_range("expired"), HeaderMap::new());
    let json = MetadataValue::from_bytes(expired().to_string().as_bytes());
    status.metadata_mut().insert_bin("kontiki-status-bin", json);
    status.add_header(&mut trailers)?;
    Ok(trailers)
}

fn failure(code: u16, reason: &str, message: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Status", "status": "Failure",
        "code": code, "reason": reason, "message": message,
    })
}

fn respond(code: StatusCode, json: &Value) -> Response<Body> {
    let mut response = Response::new(Body::new(format!("{json}\n")));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Author, Criteria, Faults, Injection, Kind, Objects, Patience, Planner, Topology};

    struct Server;

    impl Upstream for Server {
        fn send(&self, _: Request<Body>) -> BoxFuture<'_, Reply> {
            Box::pin(async { Ok(Response::default()) })
        }
    }

    /// Sends a request such as `PUT secrets/a`, and stores its object, if any.
    async fn send(run: &Shared, client: Option<usize>, line: &str, object: &Value) {
        let (method, path) = line.split_once(' ').unwrap();
        let request = Request::builder().method(method).uri(format!("/api/v1/{path}"));
        forward(run, client, &Server, request.body(Body::new(object.to_string())).unwrap()).await.unwrap();
        if !object.is_null() {
            let value = format!("KTJ10000{object}");
            let mut objects = Objects::default();
            run.lock()
                .observe(&objects.apply(&Bytes::new(), value.as_bytes(), 1).unwrap(), Author::Controller);
        }
    }

    fn start(plan: &[Injection]) -> Shared {
        Run::start(plan, vec!["operator".to_owned()], Criteria::default())
    }

    fn plans(run: &Shared, faults: &Faults) -> Vec<Injection> {
        let mut profile = run.lock().finish(Ok(())).profile;
        profile.defer_repetitions();
        let topology = Topology { servers: 0, nodes: 0, controllers: 1 };
        Planner { faults, profile: &profile, topology }.prioritize()
    }

    #[tokio::test]
    async fn a_watch_over_websocket_is_declined() {
        let run = start(&[]);
        for (resource, protocol) in [("secrets", "websocket"), ("pods", "h2c")] {
            let request = Request::get(format!("/api/v1/{resource}?watch=true")).header(UPGRADE, protocol);
            let response = forward(&run, Some(0), &Server, request.body(Body::empty()).unwrap()).await;
            assert_eq!(response.unwrap().status(), StatusCode::OK);
        }
        assert!(run.lock().outcome.profile.watched.iter().eq(["pods"]));
    }

    #[tokio::test]
    async fn a_pause_outlasts_the_lease() {
        let lease = |name| {
            json!({
                "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
                "metadata": {"name": name}, "spec": {"leaseDurationSeconds": 45},
            })
        };
        let lock = json!({"kind": "ConfigMap", "metadata": {"annotations": {call::LEADER_ANNOTATION: "{}"}}});
        for (path, object, pause_ms) in [
            ("leases/a", lease("a"), 52_000),
            ("leases/a", lease("node"), 22_000),
            ("configmaps/a", lock, 22_000),
        ] {
            let run = start(&[]);
            send(&run, Some(0), &format!("PUT {path}"), &object).await;
            send(&run, Some(0), &format!("GET {path}"), &Value::Null).await;
            assert!(run.lock().outcome.recording.steps[0].writes.is_empty());
            assert!(run.lock().outcome.profile.requests.is_empty());
            assert_eq!(run.lock().takeover_ms(), pause_ms);
            send(&run, Some(0), "POST secrets", &json!({"kind": "Secret"})).await;

            let run = start(&plans(&run, &Faults::none().pauses()));
            send(&run, Some(0), "POST secrets", &Value::Null).await;
            assert_eq!(run.lock().scheduled[0].for_ms, pause_ms);
        }
    }

    #[tokio::test]
    async fn every_step_is_tried_before_repeated_updates() {
        let run = start(&[]);
        for _ in [1, 2] {
            run.lock().next_step(Patience::default());
            for _ in 0..2 {
                send(&run, Some(0), "PUT secrets/a", &json!({"kind": "Secret"})).await;
            }
        }
        let plans = plans(&run, &Faults::none().crashes());
        let order: Vec<_> = plans.iter().map(|plan| (plan.trigger.step, plan.trigger.number)).collect();
        assert_eq!(order, [(1, 1), (2, 1), (1, 2), (2, 2)]);
    }

    #[tokio::test]
    async fn kinds_take_turns_and_start_with_creations() {
        let run = start(&[]);
        for line in ["GET secrets", "PUT secrets/a", "POST secrets"] {
            send(&run, Some(0), line, &json!({"kind": "Secret"})).await;
        }
        let plans =
            plans(&run, &Kind::select([Kind::Rejection, Kind::Crash, Kind::LeaderKill, Kind::Failover]));
        let order: Vec<_> = plans.iter().map(|plan| (plan.kind(), plan.trigger.verb.as_str())).collect();
        let [crash, reject, kill] =
            [Kind::Crash, Kind::Rejection, Kind::LeaderKill].map(|kind| move |verb| (kind, verb));
        let first = [crash("create"), reject("create"), crash("update"), reject("update")];
        assert_eq!(order, [&first[..], &[reject("list"), kill("create"), kill("update")]].concat());
    }

    #[tokio::test]
    async fn a_late_write_waits_for_its_retry() {
        let run = start(&[]);
        send(&run, Some(0), "DELETE secrets/a", &json!({"kind": "Secret"})).await;
        let run = start(&plans(&run, &Kind::select([Kind::LateWrite])));
        run.lock().criteria.patience.timeout_ms = 600_000;
        for executed in [0, 2] {
            send(&run, Some(0), "DELETE secrets/a", &Value::Null).await;
            run.lock().started -= Duration::from_millis(SINGLE_FAULT_MS);
            execute_late_write(&run, 0, &Server).await;
            let mut run = run.lock();
            assert_eq!(run.outcome.events.iter().filter(|it| it.text.ends_with("-> ok")).count(), executed);
            assert_eq!(run.verdict(Ok(())).is_some(), executed > 0);
        }
    }

    #[tokio::test]
    async fn the_resource_of_the_workload_can_be_stale_alone() {
        let run = start(&[]);
        for _ in 0..2 {
            send(&run, None, "POST secrets", &json!({"kind": "Secret"})).await;
        }
        crash(&mut run.lock(), 0, 60_000, Some(1));
        for resource in ["secrets", "pods"] {
            send(&run, Some(0), &format!("GET {resource}?resourceVersion=0"), &Value::Null).await;
        }
        assert!(run.lock().watch_faults.keys().eq(["secrets"]));
        assert_eq!(run.lock().finish(Ok(())).profile.milestones, [2, 0, 1, 3, 4]);
    }

    #[tokio::test]
    async fn the_message_of_an_error_is_read_from_json_and_protobuf() {
        let json = failure(409, "AlreadyExists", "it exists").to_string().into_bytes();
        let kind = api::GroupVersionKind::from_api_version("v1", "Status");
        let protobuf = api::protobuf::Encoder::new(&kind).unwrap().body(&json).unwrap();
        for (body, message) in [(json, "it exists"), (protobuf, "it exists"), (Vec::new(), "409 Conflict")] {
            let response =
                Response::builder().status(409).body(Body::new(Full::<Bytes>::from(body))).unwrap();
            assert_eq!(outcome(response).await.unwrap().1.message(), message);
        }
    }

    #[tokio::test]
    async fn a_list_is_stale_after_a_slow_restart() {
        let run = start(&[]);
        send(&run, None, "POST secrets", &json!({"kind": "Secret"})).await;
        crash(&mut run.lock(), 0, 0, Some(0));
        for resource in ["secrets", "pods"] {
            run.lock().started -= Duration::from_millis(SINGLE_FAULT_MS);
            send(&run, Some(0), &format!("GET {resource}?resourceVersion=0"), &Value::Null).await;
        }
        assert!(run.lock().watch_faults.keys().eq(["secrets"]));
    }
}
