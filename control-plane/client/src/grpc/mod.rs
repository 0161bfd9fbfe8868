//! The verbs over gRPC (`kontiki.objects.v1`).
//!
//! Knows endpoints, failover and how statuses travel; must not know what the objects mean. One connection per
//! API server is kept open lazily; calls and watches stick to one server until it fails, then all move to the next
//! (invariant C7). Reads are tried once on every server; a write is tried elsewhere only if no server has acted on it.
//!
//! A server that is cut off from the store says so. A frozen server or a dead connection is found by one HTTP/2 ping for
//! the whole connection, and a single watch that is stuck by its missing bookmarks. Watches of one object or one node share a stream.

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
    known_bugs::{self, Bug},
    objects::{
        List, ListOptions, Objects, PatchType, Scope, Target, WatchOptions, WatchStream, Write, WriteOptions,
    },
};
use async_trait::async_trait;
use bytes::Bytes;
use proto::objects::{self as wire, objects_client::ObjectsClient};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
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
    endpoints::{Endpoints, Fault, Route},
    multiplex::SharedStream,
};
use crate::{limits, metrics::Requests};

/// The verbs on a remote API server. Cheap to clone.
///
/// ```no_run
/// use api::objects::Objects as _;
/// use kontiki_client::grpc::Remote;
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let remote = Remote::infer()?;
/// for served in remote.discover().await?.preferred() {
///     println!("{} in {}", served.kind, served.api_version());
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Remote {
    credentials: Option<Arc<Credentials>>,
    endpoints: Arc<Endpoints>,
    /// Where the next narrow watch starts. Locked while a stream is opened, so that watches which start together share it.
    shared_stream: Arc<Mutex<Weak<SharedStream>>>,
    /// The last answer of discovery, so that an unchanged one is not sent again.
    discovered: Arc<parking_lot::Mutex<Option<Arc<Discovery>>>>,
    requests: Requests,
}

impl Remote {
    /// Connects as [`Config::infer`] says: by the kubeconfig, or as the pod's service account.
    pub fn infer() -> Result<Self, ConnectError> {
        Self::from_config(&Config::infer()?)
    }

    /// Connects as the configuration says. Connections open on first use.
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

    /// A client that shares these connections and authenticates with a bearer token.
    ///
    /// Servers prefer a client certificate to a token, so all its calls fail if the connections have one. Use
    /// [`impersonating`](Self::impersonating) there.
    pub fn with_token(&self, token: Token) -> Self {
        self.with_credentials(|credentials| credentials.token = Some(token))
    }

    /// A client that shares these connections and acts as `user` in `groups`, which needs the right to `impersonate` each of them.
    pub fn impersonating(&self, user: &str, groups: &[String]) -> Self {
        self.with_credentials(|credentials| {
            credentials.impersonate_user = Some(user.to_owned());
            credentials.impersonate_groups = groups.to_vec();
        })
    }

    /// Talks to the API servers at these `https://host:port` addresses. Connections open on first use, so an
    /// unreachable server is not an error here.
    pub fn connect(endpoints: &[String], tls: &ClientTls) -> Result<Self, ConnectError> {
        let endpoints = Endpoints::connect(endpoints, Some(tls), |endpoint| endpoint.connect_lazy())?;
        Ok(Self::of(endpoints))
    }

    /// The same without TLS, over channels that `dial` makes: for a network of the caller's own, such as a simulated one.
    pub fn connect_with(endpoints: &[String], dial: fn(Endpoint) -> Channel) -> Result<Self, ConnectError> {
        Ok(Self::of(Endpoints::connect(endpoints, None, dial)?))
    }

    /// Talks over one channel, such as the in-memory one of a single process.
    pub fn from_channel(channel: Channel) -> Self {
        Self::of(Endpoints::of_channels(vec![channel]))
    }

    /// Takes a new list of servers, or a renewed certificate. Only the latter interrupts a connection that works.
    pub fn replace(&self, endpoints: &[String], tls: &ClientTls) -> Result<(), ConnectError> {
        self.endpoints.replace(endpoints, tls)
    }

    /// Reports that the machine at `ip` is unreachable. If it runs the server in use, reads and watches move to another
    /// server without waiting for the keepalive timeout.
    pub fn avoid(&self, ip: std::net::IpAddr) {
        self.endpoints.avoid(ip);
    }

    /// The counts of its calls, and of those of the clients that share its connections.
    pub fn metrics(&self) -> Requests {
        self.requests.clone()
    }

    /// The same client, which counts its calls together with others.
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
        // A stream has one user.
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
        let _turn = self.endpoints.turn_to_watch().await;
        let ((requests, incoming), mut route) = self.call_routed(Repeatable::Always, send).await?;
        let mut silence_max = if start.bookmarks { limits::WATCH_SILENCE_MAX } else { Duration::MAX };
        if known_bugs::is_on(Bug::K3) {
            (route.left, silence_max) = (CancellationToken::new(), Duration::MAX);
        }
        let endpoints = Arc::clone(&self.endpoints);
        Ok(stream::Watch { requests, incoming, endpoints, route, silence_max })
    }

    /// Makes a call, and counts it as the HTTP `method` that would do the same.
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
        let answer = self.call_routed(repeatable, |client| send(client, request.clone())).await;
        let code = answer.as_ref().err().map_or(200, |status| status.code);
        self.requests.count(method, code, begun.elapsed());
        Ok(answer?.0)
    }

    /// Makes a call; also says which server answered it.
    async fn call_routed<T, F, Fut>(&self, repeatable: Repeatable, call: F) -> Result<(T, Route), Status>
    where
        F: Fn(Stub) -> Fut + Send + Sync,
        Fut: Future<Output = Result<tonic::Response<T>, tonic::Status>> + Send,
        T: Send,
    {
        let headers = self.headers().await?;
        let mut last = status::moved();
        for _ in 0..self.endpoints.len().max(2) {
            let route = self.endpoints.current();
            let answer = tokio::select! {
                biased;
                answer = tokio::time::timeout(limits::CALL_TIMEOUT, call(client(route.channel.clone(), headers.clone()))) => answer,
                // A write stays where it is: abandoning it would leave its outcome unknown.
                () = route.left.cancelled(), if repeatable != Repeatable::IfNeverSent => continue,
            };
            let mut verdict = match answer {
                Ok(Ok(response)) => {
                    self.endpoints.answered();
                    return Ok((response.into_inner(), route));
                }
                Ok(Err(failure)) => status::judge(&failure),
                Err(_) => {
                    self.endpoints.failed(&route, Fault::Degraded);
                    return Err(Status::timeout("the API server did not answer in time"));
                }
            };
            verdict.fault.take_if(|fault| *fault == Fault::Degraded && repeatable == Repeatable::Proxied);
            let Some(fault) = verdict.fault else {
                self.endpoints.answered();
                return Err(verdict.status);
            };
            self.endpoints.failed(&route, fault);
            if repeatable == Repeatable::IfNeverSent && !verdict.never_sent {
                return Err(verdict.status);
            }
            last = verdict.status;
        }
        Err(last)
    }
}

/// The generated client, on the connection to one server.
type Stub = ObjectsClient<Transport>;

/// Whether a call that failed in transport may be made again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Repeatable {
    Always,
    /// Always, but a 503 comes from an extension server and says nothing about ours.
    Proxied,
    IfNeverSent,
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
            // During an upgrade another server may have this call already.
            let headers = self.headers().await?;
            for channel in self.endpoints.others() {
                let asked = Box::pin(send(client(channel, headers.clone()), request.clone()));
                if let Ok(Ok(answer)) = tokio::time::timeout(limits::CALL_TIMEOUT, asked).await {
                    response = Ok(answer.into_inner());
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
            Ok(tonic::Response::new(stream::gather(response.into_inner()).await?))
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
        Ok(self.call("POST", Repeatable::IfNeverSent, request, send).await?.body)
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
        Ok(self.call("PATCH", Repeatable::IfNeverSent, request, send).await?.body)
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
