//! Handles a request from the point where its rule is matched until the response starts.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering},
};

use http::{
    HeaderName, HeaderValue, Method, Request, Response, StatusCode, header, request::Parts, uri::PathAndQuery,
};
use http_body::Body as _;
use http_body_util::{BodyExt, Full};
use http_client::relay::Relay;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use routes::{
    backends::Target, behavior::Behavior, path::ACME_CHALLENGES, port::Listener, table::Rule,
    variables::Variables,
};
use tokio::time::{Instant, timeout, timeout_at};

use super::{
    Client, Proxy, headers,
    retry::{Outcome, RetryState},
    rewrite,
    sender::Sender,
    target::Host,
};
use crate::{
    guards::{self, Permit},
    limits,
    reply::{self, Reply, ReplyBody},
    request_body::{ClientBody, RequestBody},
    upstream::{self, BackendBody, Dialer, Failed},
};

pub(super) struct Exchange<'a> {
    pub proxy: &'a Proxy,
    pub client: &'a Arc<Client>,
    pub sender: &'a Sender,
    pub host: &'a Host,
    pub listener: &'a Listener,
    pub rule: &'a Rule,
    /// The request processing settings: the backend's if it has its own filters, and otherwise the routing
    /// rule's.
    pub behavior: &'a Behavior,
    pub target: Option<&'a Target>,
    pub started: Instant,
    /// The protocol that the client wants to upgrade to.
    pub upgrade: Option<HeaderValue>,
    /// Whether the client claims that it reached a preceding proxy over HTTPS.
    pub claims_tls: bool,
}

/// A response and the pod that sent it.
struct BackendResponse {
    backend_response: Response<BackendBody>,
    pod: SocketAddr,
    /// The deadline for the response body.
    deadline: Option<Instant>,
}

impl Exchange<'_> {
    pub async fn run(&self, head: &mut Parts, body: ClientBody) -> Reply {
        let access = &self.behavior.access;
        if let Some(code) = self.behavior.refusal {
            return reply::status(StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR));
        }
        if self.behavior.follows_nginx {
            // The response to `TRACE` would reveal the headers that the proxy adds.
            if head.method == Method::TRACE || head.method == Method::CONNECT {
                return reply::status(StatusCode::METHOD_NOT_ALLOWED);
            }
            if head.headers.get_all(header::AUTHORIZATION).iter().count() > 1 {
                return reply::status(StatusCode::BAD_REQUEST);
            }
        }
        if !access.admits(self.sender.address) {
            return reply::status(StatusCode::FORBIDDEN);
        }
        let Ok(permit) =
            self.proxy.limiter.admit(&self.rule.owner, &access.limits, self.sender.address, self.started)
        else {
            return reply::status(StatusCode::SERVICE_UNAVAILABLE);
        };
        if let Some(reply) = self.local_response(head) {
            return reply;
        }
        let mut cookies = Vec::new();
        if (access.basic.is_some() || access.external.is_some())
            && let Some(refusal) = Box::pin(self.authenticate(head, &mut cookies)).await
        {
            return refusal;
        }
        let mut reply = self.send_request(head, body, permit).await.unwrap_or_else(reply::status);
        for cookie in cookies {
            reply.headers_mut().append(header::SET_COOKIE, cookie);
        }
        reply
    }

    /// Returns a response that needs no backend, such as a redirect or a CORS preflight response.
    fn local_response(&self, head: &Parts) -> Option<Reply> {
        let (behavior, host) = (self.behavior, self.host.name.as_str());
        if behavior.cors.as_ref().is_some_and(|cors| cors.handles(&head.method, &head.headers)) {
            return Some(reply::status(StatusCode::NO_CONTENT).map(|_| ReplyBody::text("")));
        }
        if let Some(redirect) = &behavior.redirect {
            return Some(match rewrite::location(&self.variables(head), &self.rule.path, &redirect.to) {
                Some(location) => reply::redirect(redirect.code, &location),
                None => reply::status(StatusCode::URI_TOO_LONG),
            });
        }
        let wants_tls = behavior.redirects_to_tls || behavior.always_redirects_to_tls && !self.claims_tls;
        // Do not redirect ACME challenges: the CA uses plain HTTP because there is no certificate yet.
        if !self.sender.is_secure && wants_tls && !head.uri.path().starts_with(ACME_CHALLENGES) {
            let path = head.uri.path_and_query().map_or("/", PathAndQuery::as_str);
            return Some(reply::redirect(308, &format!("https://{host}{path}")));
        }
        let body_max = behavior.body_max?;
        let length: u64 = head.headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()?;
        (length > body_max).then(|| reply::status(StatusCode::PAYLOAD_TOO_LARGE))
    }

    fn variables<'a>(&'a self, head: &'a Parts) -> Variables<'a> {
        Variables {
            scheme: self.sender.scheme(),
            host: &self.host.name,
            port: self.sender.port,
            client: self.sender.address,
            method: &head.method,
            uri: &head.uri,
            headers: &head.headers,
            owner: &self.rule.owner,
            ingress_path: self.rule.ingress_path.as_deref(),
        }
    }

    /// Authenticates the request and returns a response if it is denied. If it is allowed, appends the
    /// external server's cookies to `cookies`.
    async fn authenticate(&self, head: &mut Parts, cookies: &mut Vec<HeaderValue>) -> Option<Reply> {
        let access = &self.behavior.access;
        if let Some(basic) = &access.basic
            && !self.proxy.passwords.check(&self.rule.owner.key.0, basic, &head.headers).await
        {
            let mut reply = reply::status(StatusCode::UNAUTHORIZED);
            reply.headers_mut().insert(header::WWW_AUTHENTICATE, basic.challenge.clone());
            return Some(reply);
        }
        // The authentication server needs the client's credentials, even in headers that it replaces.
        let external = access.external.as_ref().map(|server| (server, head.headers.clone()));
        if access.basic.is_some() {
            head.headers.remove(header::AUTHORIZATION);
        }
        let (server, mut sent) = external?;
        let is_given =
            |name: &str| server.response_headers.iter().any(|given| given.as_str().replace('_', "-") == name);
        if let Err(code) = headers::count_loop(&mut sent) {
            return Some(reply::status(code));
        }
        let Proxy { pool, destinations, resolver, .. } = self.proxy;
        let authenticator = guards::Authenticator { server, pool, destinations, resolver };
        let verdict = authenticator.send_request(self.variables(head), sent).await;
        match verdict {
            guards::Verdict::Refused(reply) => Some(*reply),
            guards::Verdict::Admitted(auth_response) => {
                headers::remove_where(&mut head.headers, is_given);
                for name in &server.response_headers {
                    auth_response
                        .get_all(name)
                        .iter()
                        .for_each(|value| _ = head.headers.append(name, value.clone()));
                }
                cookies.extend(auth_response.get_all(header::SET_COOKIE).iter().cloned());
                None
            }
        }
    }

    async fn send_request(
        &self,
        head: &mut Parts,
        body: ClientBody,
        permit: Option<Permit>,
    ) -> Result<Reply, StatusCode> {
        let Some(target) = self.target.filter(|target| target.backend.exists) else {
            return Err(match (self.rule.owner.kind, self.target) {
                ("Ingress", None) => StatusCode::NOT_FOUND,
                // gRPC clients map 503 to UNAVAILABLE, the status that the Gateway API requires for a GRPCRoute
                // without a usable backend.
                ("Ingress" | "GRPCRoute", _) => StatusCode::SERVICE_UNAVAILABLE,
                _ => StatusCode::INTERNAL_SERVER_ERROR,
            });
        };
        let resolved = match &target.backend.name {
            Some((name, port)) => {
                headers::count_loop(&mut head.headers)?;
                let namespace = &self.rule.owner.key.0;
                let backend =
                    Box::pin(self.proxy.resolver.backend(namespace, name, *port, target.backend.origin))
                        .await;
                Some(Target { backend, ..target.clone() })
            }
            None => None,
        };
        let target = resolved.as_ref().unwrap_or(target);
        let affinity = self.behavior.affinity.as_ref();
        let session = self.rule.affinity().and_then(|affinity| affinity.pod(&head.headers, &target.backend));
        let ours = head.extensions.remove::<OnUpgrade>().filter(|_| self.upgrade.is_some());
        self.prepare(head)?;
        let mut body = self.body(head, target, body).await?;
        self.mirror(head, &mut body);
        if let Some(protocol) = self.upgrade.clone().filter(|_| ours.is_some()) {
            head.headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
            head.headers.insert(header::UPGRADE, protocol);
        }
        let request = take_request(head, body);
        let BackendResponse { mut backend_response, pod, deadline } =
            self.send(target, session, request).await?;
        if let Some(affinity) = affinity.filter(|_| session != Some(pod))
            && let Some(cookie) = affinity.set_cookie(pod, self.sender.is_secure, self.rule)
        {
            backend_response.headers_mut().append(header::SET_COOKIE, cookie);
        }
        if backend_response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let ends = (ours.ok_or(StatusCode::BAD_GATEWAY)?, hyper::upgrade::on(&mut backend_response));
            tasks::detach("upgraded connection", tunnel(ends, (Arc::clone(self.client), permit)));
            return Ok(backend_response.map(|_| ReplyBody::text("")));
        }
        headers::strip(backend_response.headers_mut());
        if self.behavior.follows_nginx {
            headers::hide_server(backend_response.headers_mut());
        }
        headers::normalize_length(backend_response.status(), backend_response.headers_mut());
        *backend_response.version_mut() = http::Version::HTTP_11;
        let idle_timeout = self.behavior.timeouts.response_idle;
        let mut reply = backend_response.map(|body| ReplyBody::of_pod(body, deadline, idle_timeout));
        reply.body_mut().permit = permit;
        Ok(reply)
    }

    /// Applies the rule's rewrites and header changes.
    fn prepare(&self, head: &mut Parts) -> Result<(), StatusCode> {
        let behavior = self.behavior;
        let (own, by) = (self.variables(head), &self.rule.path);
        let expand = |(name, template): &(HeaderName, String)| {
            let groups = if template.contains('$') { by.groups(own.uri.path()) } else { Vec::new() };
            Some((name.clone(), HeaderValue::try_from(own.expand(template, &groups)?).ok()?))
        };
        let expanded: Option<Vec<_>> = behavior.request_templates.iter().map(expand).collect();
        if let Some(to) = &behavior.rewrite {
            head.uri = rewrite::rewritten(&own, by, to).ok_or(StatusCode::BAD_REQUEST)?.into();
        }
        for (name, value) in expanded.ok_or(StatusCode::BAD_REQUEST)? {
            head.headers.insert(name, value);
        }
        if let Some(host) = &behavior.rewrite_host {
            head.headers.insert(header::HOST, host.clone());
        }
        behavior.request_headers.iter().for_each(|changes| changes.apply(&mut head.headers));
        Ok(())
    }

    /// Wraps the request body. Buffers a small body if the pod may need its length, or the request may be
    /// retried.
    async fn body(
        &self,
        head: &mut Parts,
        target: &Target,
        body: ClientBody,
    ) -> Result<RequestBody, StatusCode> {
        // HTTP/1.1 can carry trailers only after a chunked body.
        let needs_length = self.behavior.buffers_requests
            && !target.speaks_http2
            && !body.is_end_stream()
            && !head.headers.contains_key(header::CONTENT_LENGTH)
            && !head.headers.contains_key(header::TRAILER);
        let is_small =
            body.size_hint().exact().is_some_and(|bytes| (1..=limits::RETRY_BODY_BYTES_MAX).contains(&bytes));
        let mut body = RequestBody::new(body, self.behavior.body_max);
        if needs_length {
            let buffer = self.proxy.capacity.admit_buffer(self.sender.address);
            Box::pin(body.buffer(buffer.ok_or(StatusCode::SERVICE_UNAVAILABLE)?)).await?;
            if let Some(length) = body.size_hint().exact() {
                head.headers.insert(header::CONTENT_LENGTH, length.into());
            }
            return Ok(body);
        }
        let may_repeat =
            self.behavior.retry.is_some() || self.behavior.buffers_requests && head.method.is_idempotent();
        if !is_small || !may_repeat {
            return Ok(body);
        }
        let whole = timeout(limits::BUFFERED_BODY_TIMEOUT, Box::pin(body.collect()))
            .await
            .map_err(|_| StatusCode::REQUEST_TIMEOUT)?;
        Ok(RequestBody::Whole(Full::new(whole.map_err(|_| StatusCode::BAD_REQUEST)?.to_bytes())))
    }

    /// Sends copies of the request to the mirrors in the background.
    fn mirror(&self, head: &Parts, body: &mut RequestBody) {
        for (_, target) in self.behavior.mirrors.iter().filter(|(part, _)| part.includes(rand::random())) {
            let Ok(capacity_permit) = Arc::clone(&self.proxy.mirrors).try_acquire_owned() else { return };
            let Some(pod) = target.backend.tries().next() else { continue };
            let Some(body) = body.copy() else { return };
            let (pool, target, request) =
                (self.proxy.pool.clone(), target.clone(), Request::from_parts(head.clone(), body));
            let (certificate, connect) =
                (self.listener.client_certificate.clone(), self.behavior.timeouts.connect);
            let destinations = self.proxy.destinations.clone();
            tasks::detach(
                "mirror request",
                timeout(limits::MIRROR_TIMEOUT, async move {
                    let dialer = Dialer {
                        destinations: &destinations,
                        target: &target,
                        certificate: certificate.as_ref(),
                        timeout: connect,
                    };
                    match pool.send(pod, dialer, Box::new(request), false).await {
                        // Drain the body so that the connection can be reused.
                        Ok(mut backend_response) => {
                            while let Some(Ok(_)) = backend_response.body_mut().frame().await {}
                        }
                        Err((why, _)) => tracing::debug!(%pod, %why, "mirror request failed"),
                    }
                    drop(capacity_permit);
                }),
            );
        }
    }

    /// Tries pods until one responds, starting with the session affinity pod.
    async fn send(
        &self,
        target: &Target,
        session: Option<SocketAddr>,
        mut request: Box<Request<RequestBody>>,
    ) -> Result<BackendResponse, StatusCode> {
        let (timeouts, count) = (self.behavior.timeouts, target.backend.pods.len());
        let end = timeouts.request.map(|limit| self.started + limit);
        let mut tries =
            RetryState::new(self.behavior.retry.as_ref(), request.method().is_idempotent(), count)
                .failing_over(self.behavior.follows_nginx);
        let others = target.backend.tries().cycle().filter(|pod| Some(*pod) != session || count == 1);
        for pod in session.into_iter().chain(others) {
            let spare = tries.may_repeat().then(|| try_clone(&request)).flatten();
            let deadline =
                end.into_iter().chain(timeouts.backend_request.map(|limit| Instant::now() + limit)).min();
            let can_repeat = spare.is_some();
            let (result, outcome, back) =
                match self.try_once(target, pod, deadline, request, can_repeat).await {
                    Ok(backend_response) => {
                        let outcome = Outcome::Status(backend_response.status().as_u16());
                        (Ok(BackendResponse { backend_response, pod, deadline }), outcome, spare)
                    }
                    Err((why, back)) => {
                        tracing::debug!(%pod, host = self.host.name, %why, "backend request failed");
                        let (code, outcome) = failure(&why, back.is_some());
                        (Err(code), outcome, back.or(spare))
                    }
                };
            let wait = tries.next(outcome).filter(|wait| end.is_none_or(|end| Instant::now() + *wait < end));
            let Some((wait, back)) = wait.zip(back) else { return result };
            drop(result);
            request = back;
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
        }
        Err(StatusCode::SERVICE_UNAVAILABLE)
    }

    async fn try_once(
        &self,
        target: &Target,
        pod: SocketAddr,
        deadline: Option<Instant>,
        request: Box<Request<RequestBody>>,
        can_repeat: bool,
    ) -> Result<Response<BackendBody>, Failed> {
        let counter = request.body().progress();
        let progress = || counter.as_ref().map(|counter| counter.frames.load(Ordering::Relaxed));
        let is_too_long =
            || counter.as_ref().is_some_and(|counter| counter.is_too_long.load(Ordering::Relaxed));
        let explained = |failed| if is_too_long() { (upstream::Error::TooLong, None) } else { failed };
        let mut sent = std::pin::pin!(self.proxy.pool.send(
            pod,
            Dialer::new(&self.proxy.destinations, target, self.listener, self.behavior),
            request,
            can_repeat
        ));
        let mut progressed = Instant::now();
        loop {
            let (before, read_timeout) =
                (progress(), self.behavior.timeouts.response.map(|limit| Instant::now() + limit));
            let Some(until) = deadline.into_iter().chain(read_timeout).min() else {
                return sent.await.map_err(explained);
            };
            match timeout_at(until, &mut sent).await {
                Ok(result) => return result.map_err(explained),
                // Keep waiting despite the timeout, because the pod is still reading the request body.
                Err(_) if Some(until) != deadline && progress() != before => progressed = Instant::now(),
                Err(_)
                    if Some(until) != deadline
                        && counter
                            .as_ref()
                            .is_some_and(|counter| !counter.is_complete.load(Ordering::Relaxed))
                        && self
                            .behavior
                            .timeouts
                            .upload
                            .is_some_and(|limit| progressed.elapsed() < limit) => {}
                Err(_) => return Err((upstream::Error::Timeout, None)),
            }
        }
    }
}

/// Builds the request for the pod, and leaves `head` empty.
fn take_request(head: &mut Parts, body: RequestBody) -> Box<Request<RequestBody>> {
    let (empty, ()) = Request::new(()).into_parts();
    Box::new(Request::from_parts(std::mem::replace(head, empty), body))
}

/// Clones the request if its body is fully buffered.
fn try_clone(request: &Request<RequestBody>) -> Option<Box<Request<RequestBody>>> {
    let mut copy = Box::new(Request::new(request.body().try_clone()?));
    (*copy.method_mut(), *copy.uri_mut()) = (request.method().clone(), request.uri().clone());
    *copy.headers_mut() = request.headers().clone();
    Some(copy)
}

/// Classifies a failed attempt. Returns the status to send to the client if there is no retry, and the
/// outcome on which the retry decision is based.
fn failure(why: &upstream::Error, is_unseen: bool) -> (StatusCode, Outcome) {
    match why {
        upstream::Error::Timeout => (StatusCode::GATEWAY_TIMEOUT, Outcome::Timeout),
        upstream::Error::ConnectTimeout => (StatusCode::GATEWAY_TIMEOUT, Outcome::Unreached),
        _ if is_unseen => (StatusCode::BAD_GATEWAY, Outcome::Unreached),
        upstream::Error::TooLong => (StatusCode::PAYLOAD_TOO_LARGE, Outcome::Broken),
        upstream::Error::Connect(_) | upstream::Error::Broken(_) => {
            (StatusCode::BAD_GATEWAY, Outcome::Broken)
        }
    }
}

/// Relays bytes between client and pod after a protocol upgrade. Holds the client's permits until the tunnel
/// closes.
async fn tunnel((ours, theirs): (OnUpgrade, OnUpgrade), _permits: (Arc<Client>, Option<Permit>)) {
    let (Ok(ours), Ok(theirs)) = tokio::join!(ours, theirs) else { return };
    Relay::new(limits::RELAY_BUFFER_BYTES)
        .half_closed_timeout(limits::HALF_CLOSED_TIMEOUT)
        .run(&mut TokioIo::new(ours), &mut TokioIo::new(theirs))
        .await;
}
