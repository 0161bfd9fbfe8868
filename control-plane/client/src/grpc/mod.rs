//! The gRPC client for `kontiki.objects.v1`.
//!
//! Handles endpoints, failover and status encoding, and treats objects as opaque. It keeps one lazily opened
//! connection per API server. Calls and watches use one server until it fails, then all move to the next
//! (invariant C7). A failed read is retried on each remaining server. A write is retried elsewhere only if no
//! server has processed it.
//!
//! A server reports when it is partitioned from the store. HTTP/2 pings detect a frozen server or a dead
//! connection, and missing bookmarks reveal a stuck watch. Watches of a single object or node share a stream.

mod config;
mod convert;
mod credentials;
mod endpoints;
mod multiplex;
mod status;
mod stream;
#[cfg(test)]
mod tests;

use std::{
    future::Future,
    sync::{Arc, Weak},
    time::Duration,
};

use api::{
    Reason, Status,
    discovery::Discovery,
    objects::{
        List, ListOptions, Objects, PatchType, Scope, Target, WatchOptions, WatchStream, Write, WriteOptions,
    },
};
use async_trait::async_trait;
use bytes::Bytes;
use proto::objects::{self as wire, objects_client::ObjectsClient};
use tokio::sync::Mutex;
use tonic::{
    codegen::http::HeaderMap,
    transport::{Channel, Endpoint},
};

pub use self::{
    config::Config,
    credentials::Token,
    endpoints::{ClientTls, ConnectError},
};
use self::{
    credentials::{Credentials, Transport},
    endpoints::{Access, Endpoints, Fault, Route},
    multiplex::SharedStream,
};
use crate::{limits, metrics::Requests, timers};

/// A gRPC client for remote API servers. Cheap to clone.
///
/// A request fails if no server is reachable, or if a server does not respond within 34 seconds (8
/// seconds for a patch of a node's Lease).
///
/// ```no_run
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use k8s_openapi::api::core::v1::Node;
/// # use kontiki_client::{Client, grpc::Remote};
/// let client = Client::new(std::sync::Arc::new(Remote::infer()?));
/// println!("{} nodes", client.all::<Node>().list().await?.len());
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Remote {
    credentials: Option<Arc<Credentials>>,
    endpoints: Arc<Endpoints>,
    /// The shared stream for new watches of a single object or node. Locked while a stream is being opened,
    /// so that concurrent watches use the same stream.
    shared_stream: Arc<Mutex<Weak<SharedStream>>>,
    /// The cached discovery response, so that the server need not resend an unchanged one.
    discovered: Arc<parking_lot::Mutex<Option<Arc<Discovery>>>>,
    requests: Requests,
}

impl Remote {
    /// Connects using [`Config::infer`]: a kubeconfig or the pod's service account.
    pub fn infer() -> Result<Self, ConnectError> {
        Self::from_config(&Config::infer()?)
    }

    /// Creates a client from `config`. Connections open on first use.
    pub fn from_config(config: &Config) -> Result<Self, ConnectError> {
        if config.servers.iter().any(|server| !server.starts_with("https://")) {
            return Err(ConnectError::Unsupported("a server without https://"));
        }
        Ok(Self::connect(&config.servers, &config.tls)?.with_credentials(|credentials| {
            credentials.token = config.token.clone().filter(|_| config.tls.cert.is_empty());
            credentials.impersonate_user.clone_from(&config.impersonate_user);
            credentials.impersonate_groups.clone_from(&config.impersonate_groups);
        }))
    }

    /// Returns a client that shares these connections and authenticates with a bearer token.
    ///
    /// Servers prefer a client certificate over a token, so all calls from the returned client fail if the
    /// connections use a certificate. In that case, use [`impersonating`](Self::impersonating).
    pub fn with_token(&self, token: Token) -> Self {
        self.with_credentials(|credentials| credentials.token = Some(token))
    }

    /// Returns a client that shares these connections and impersonates `user` and `groups`. Requires the
    /// `impersonate` permission for each.
    pub fn impersonating(&self, user: &str, groups: &[String]) -> Self {
        self.with_credentials(|credentials| {
            credentials.impersonate_user = Some(user.to_owned());
            credentials.impersonate_groups = groups.to_vec();
        })
    }

    /// Creates a client for these `https://host:port` addresses. Connections open on first use, so an
    /// unreachable server is not an error here.
    #[doc(hidden)]
    pub fn connect(endpoints: &[String], tls: &ClientTls) -> Result<Self, ConnectError> {
        let endpoints = Endpoints::connect(endpoints, Some(tls), |endpoint| endpoint.connect_lazy())?;
        Ok(Self::of(endpoints))
    }

    /// Like [`Self::connect`], but without TLS and with channels created by `dial`, such as for a simulated
    /// network.
    #[doc(hidden)]
    pub fn connect_with(endpoints: &[String], dial: fn(Endpoint) -> Channel) -> Result<Self, ConnectError> {
        Ok(Self::of(Endpoints::connect(endpoints, None, dial)?))
    }

    /// Creates a client on an existing channel, such as an in-process one.
    #[doc(hidden)]
    pub fn from_channel(channel: Channel) -> Self {
        Self::of(Endpoints::of_channels(vec![channel]))
    }

    /// Updates the server list and the TLS credentials. A changed certificate closes the current connection.
    #[doc(hidden)]
    pub fn replace(&self, endpoints: &[String], tls: &ClientTls) -> Result<(), ConnectError> {
        self.endpoints.replace(endpoints, tls)
    }

    /// Reports that the machine at `ip` is unreachable. If it hosts the current server, reads and watches
    /// fail over without waiting for the keepalive timeout.
    #[doc(hidden)]
    pub fn avoid(&self, ip: std::net::IpAddr) {
        self.endpoints.avoid(ip);
    }

    /// Returns the request metrics of all clients that share these connections.
    #[doc(hidden)]
    pub fn metrics(&self) -> Requests {
        self.requests.clone()
    }

    /// Records this client's request metrics in `requests`, which may be shared.
    #[doc(hidden)]
    pub fn counted_in(self, requests: Requests) -> Self {
        Self { requests, ..self }
    }

    fn of(endpoints: Endpoints) -> Self {
        Self {
            credentials: None,
            endpoints: Arc::new(endpoints),
            shared_stream: Arc::default(),
            discovered: Arc::default(),
            requests: Requests::default(),
        }
    }

    fn with_credentials(&self, change: impl FnOnce(&mut Credentials)) -> Self {
        let mut credentials = self.credentials.as_deref().cloned().unwrap_or_default();
        change(&mut credentials);
        // A stream is authenticated as one user, so it cannot be shared across credentials.
        Self { credentials: Some(Arc::new(credentials)), shared_stream: Arc::default(), ..self.clone() }
    }

    async fn headers(&self) -> Result<Option<Arc<HeaderMap>>, Status> {
        let Some(credentials) = &self.credentials else { return Ok(None) };
        if credentials.token.is_some() && self.endpoints.has_certificate() {
            return Err(Status::bad_request(
                "a bearer token has no effect on a connection with a client certificate",
            ));
        }
        Ok(Some(Arc::new(Box::pin(credentials.headers()).await?)))
    }

    /// Opens a stream and starts its first watch.
    async fn open_stream(&self, start: &wire::WatchStart) -> Result<stream::Watch, Status> {
        let send = |mut client: Stub| {
            let (requests, outgoing) = stream::requests(start.clone());
            async move {
                let response = client.watch(outgoing).await?;
                Ok(tonic::Response::new((requests, response.into_inner())))
            }
        };
        let _turn = self.endpoints.reconnect_permit().await;
        let ((requests, incoming), route) = self.call_routed(Repeatable::Always, send).await?;
        let idle_timeout = if start.bookmarks { limits::WATCH_IDLE_TIMEOUT } else { Duration::MAX };
        let endpoints = Arc::clone(&self.endpoints);
        Ok(stream::Watch { requests, incoming, endpoints, route, idle_timeout })
    }

    /// Sends a request and records it in the metrics under the equivalent HTTP `method`.
    async fn call<R, T, F, Fut>(
        &self,
        method: &'static str,
        repeatable: Repeatable,
        request: R,
        send: F,
    ) -> Result<T, Status>
    where
        R: Clone + Send + Sync,
        F: Fn(Stub, R) -> Fut + Send + Sync,
        Fut: Future<Output = Result<tonic::Response<T>, tonic::Status>> + Send,
        T: Send,
    {
        let begun = tokio::time::Instant::now();
        let result = self.call_routed(repeatable, |client| send(client, request.clone())).await;
        let code = result.as_ref().err().map_or(200, |status| status.code);
        self.requests.count(method, code, begun.elapsed());
        Ok(result?.0)
    }

    /// Sends a request with failover. Returns the response and the route that served it.
    async fn call_routed<T, F, Fut>(&self, repeatable: Repeatable, call: F) -> Result<(T, Route), Status>
    where
        F: Fn(Stub) -> Fut + Send + Sync,
        Fut: Future<Output = Result<tonic::Response<T>, tonic::Status>> + Send,
        T: Send,
    {
        let headers = self.headers().await?;
        let (access, timeout) = match repeatable {
            Repeatable::Always | Repeatable::Proxied => (Access::Read, limits::CALL_TIMEOUT),
            Repeatable::IfNeverSent => (Access::Write, limits::CALL_TIMEOUT),
            Repeatable::Heartbeat => (Access::Heartbeat, timers::NODE_LEASE_TIMEOUT),
        };
        let mut last = status::failover_error();
        for _ in 0..self.endpoints.len().max(2) {
            let route = self.endpoints.route(access);
            let result = tokio::select! {
                biased;
                result = tokio::time::timeout(timeout, call(client(route.channel.clone(), headers.clone()))) => result,
                // On failover, cancel and retry only reads. The outcome of a canceled write would be unknown.
                () = route.left.cancelled(), if access == Access::Read => continue,
            };
            let mut verdict = match result {
                Ok(Ok(response)) => {
                    return Ok((response.into_inner(), self.endpoints.record_response(route)));
                }
                Ok(Err(failure)) => status::classify(&failure),
                Err(_) => {
                    self.endpoints.failed(&route, Fault::Degraded);
                    return Err(Status::timeout("the API server did not respond in time"));
                }
            };
            verdict.fault.take_if(|fault| *fault == Fault::Degraded && repeatable == Repeatable::Proxied);
            let is_degraded = match access {
                // A read also gets a 504 for a resource version that no server has.
                Access::Read => false,
                Access::Write => verdict.status.is(Reason::Timeout),
                // A server may also refuse because of its own clock, audit log or load.
                Access::Heartbeat => !verdict.status.is(Reason::NotFound),
            };
            if is_degraded {
                verdict.fault.get_or_insert(Fault::Degraded);
            }
            let Some(fault) = verdict.fault else {
                self.endpoints.record_rejection(route);
                return Err(verdict.status);
            };
            self.endpoints.failed(&route, fault);
            if access != Access::Read && !verdict.never_sent {
                return Err(verdict.status);
            }
            last = verdict.status;
        }
        Err(last)
    }
}

/// The generated gRPC client, connected to one server.
type Stub = ObjectsClient<Transport>;

/// Whether a call can be retried after a transport failure.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Repeatable {
    Always,
    /// A call that is proxied to an aggregated API server. It can always be retried. A 503 does not trigger
    /// failover, because it comes from the aggregated API server.
    Proxied,
    IfNeverSent,
    /// Like `IfNeverSent`, with the timeout and the failover rules of a node's Lease renewal.
    Heartbeat,
}

fn client(channel: Channel, headers: Option<Arc<HeaderMap>>) -> Stub {
    ObjectsClient::new(Transport { channel, headers })
        .max_decoding_message_size(limits::MESSAGE_RECEIVE_BYTES_MAX)
        .max_encoding_message_size(limits::MESSAGE_SEND_BYTES_MAX)
}

#[async_trait]
impl Objects for Remote {
    async fn discover(&self) -> Result<Arc<Discovery>, Status> {
        let known = self.discovered.lock().clone();
        let tag = known.as_ref().map(|known| known.tag.clone()).unwrap_or_default();
        let request = wire::DiscoverRequest { tag };
        let send = |mut client: Stub, request| async move { client.discover(request).await };
        let mut response = self.call("GET", Repeatable::Always, request.clone(), send).await;
        if response.as_ref().is_err_and(|status| status.is(Reason::MethodNotAllowed)) {
            // The current server does not implement this RPC. During an upgrade, another server may already
            // support it.
            let headers = self.headers().await?;
            for channel in self.endpoints.others() {
                let attempt = Box::pin(send(client(channel, headers.clone()), request.clone()));
                if let Ok(Ok(result)) = tokio::time::timeout(limits::CALL_TIMEOUT, attempt).await {
                    response = Ok(result.into_inner());
                    break;
                }
            }
        }
        let response = response?;
        if let Some(known) = known.filter(|known| known.tag == response.tag) {
            return Ok(known);
        }
        let discovery = Arc::new(convert::discovery(response));
        *self.discovered.lock() = Some(Arc::clone(&discovery));
        Ok(discovery)
    }

    async fn get(&self, target: &Target) -> Result<Bytes, Status> {
        let send = |mut client: Stub, request| async move { client.get(request).await };
        Ok(self.call("GET", Repeatable::Always, convert::get(target), send).await?.body)
    }

    async fn read(&self, path: &str) -> Result<Bytes, Status> {
        let send = |mut client: Stub, request| async move { client.read(request).await };
        let request = wire::ReadRequest { path: path.to_owned() };
        Ok(self.call("GET", Repeatable::Proxied, request, send).await?.body)
    }

    async fn list(&self, scope: &Scope, options: &ListOptions) -> Result<List, Status> {
        let send = |mut client: Stub, request| async move {
            let response = client.list(request).await?;
            Ok(tonic::Response::new(stream::collect_page(response.into_inner()).await?))
        };
        self.call("GET", Repeatable::Always, convert::list(scope, options), send).await
    }

    async fn watch(&self, scope: &Scope, options: &WatchOptions) -> Result<WatchStream, Status> {
        let start = convert::watch(scope, options);
        if !multiplex::is_suitable(options) {
            return Ok(self.open_stream(&start).await?.events());
        }
        let mut shared = self.shared_stream.lock().await;
        let watch = match shared.upgrade().and_then(|stream| stream.start(&start)) {
            Some(watch) => watch,
            None => SharedStream::adopt(Box::pin(self.open_stream(&start)).await?),
        };
        *shared = Arc::downgrade(watch.stream());
        drop(shared);
        Ok(watch.opened().await)
    }

    async fn create(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        let request = convert::create(target, body, options);
        let send = |mut client: Stub, request| async move { client.create(request).await };
        // Reviews and token requests store nothing, so their success must not hide a server that cannot write.
        let group = target.scope.resource.group.as_str();
        let is_read = matches!(group, "authentication.k8s.io" | "authorization.k8s.io")
            || group.is_empty() && target.subresource == "token";
        let repeatable = if is_read { Repeatable::Always } else { Repeatable::IfNeverSent };
        Ok(self.call("POST", repeatable, request, send).await?.body)
    }

    async fn update(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        let request = convert::update(target, body, options);
        let send = |mut client: Stub, request| async move { client.update(request).await };
        Ok(self.call("PUT", Repeatable::IfNeverSent, request, send).await?.body)
    }

    async fn patch(
        &self,
        target: &Target,
        kind: PatchType,
        body: Bytes,
        options: &WriteOptions,
    ) -> Result<Bytes, Status> {
        let request = convert::patch(target, kind, body, options);
        let send = |mut client: Stub, request| async move { client.patch(request).await };
        let Scope { resource, namespace } = &target.scope;
        let is_heartbeat = resource.resource == "leases" && namespace == "kube-node-lease";
        let repeatable = if is_heartbeat { Repeatable::Heartbeat } else { Repeatable::IfNeverSent };
        Ok(self.call("PATCH", repeatable, request, send).await?.body)
    }

    async fn delete(&self, target: &Target, body: Bytes, options: &WriteOptions) -> Result<Bytes, Status> {
        let request = convert::delete(target, body, options);
        let send = |mut client: Stub, request| async move { client.delete(request).await };
        Ok(self.call("DELETE", Repeatable::IfNeverSent, request, send).await?.body)
    }

    async fn delete_collection(
        &self,
        scope: &Scope,
        selectors: &ListOptions,
        body: Bytes,
        options: &WriteOptions,
    ) -> Result<(), Status> {
        let request = convert::delete_collection(scope, selectors, body, options);
        let send = |mut client: Stub, request| async move { client.delete_collection(request).await };
        self.call("DELETE", Repeatable::IfNeverSent, request, send).await.map(|_| ())
    }

    async fn batch(
        &self,
        writes: Vec<Write>,
        options: &WriteOptions,
    ) -> Result<Vec<Result<Bytes, Status>>, Status> {
        let writes = writes.into_iter().map(|write| convert::write(write, options)).collect();
        let send = |mut client: Stub, request| async move { client.batch(request).await };
        let response =
            self.call("POST", Repeatable::IfNeverSent, wire::BatchRequest { writes }, send).await?;
        Ok(response.outcomes.into_iter().map(convert::outcome).collect())
    }
}
