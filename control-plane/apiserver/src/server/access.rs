//! In-process access to the API server for services and tasks of the embedding application.

use std::{
    net::SocketAddr,
    sync::{Arc, Weak},
};

use api::Status;
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use http::{HeaderValue, Method, Request, header};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use registry::{Caller, Registry};
use serde_json::Value;

use super::{
    HandlerChain,
    connection::{self, Connection},
};
use crate::{
    audit::secret_reads,
    authn::Identity,
    connect::node,
    endpoint::Service,
    limits,
    reply::{self, Body, BoxError},
    request::Attributes,
};

/// A verb on a resource, in RBAC terms. An empty namespace or name means all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Action<'a> {
    /// The verb, such as `get`, `list` or `create`.
    pub verb: &'a str,
    /// API group; empty for the core group.
    pub group: &'a str,
    /// The plural resource name.
    pub resource: &'a str,
    /// Subresource, or empty.
    pub subresource: &'a str,
    /// The namespace in which the action is authorized. For a Namespace object, set this to the object's
    /// name.
    pub namespace: &'a str,
    /// Name of the object.
    pub name: &'a str,
}

impl Action<'_> {
    fn attributes(self) -> Attributes {
        Attributes {
            verb: self.verb.into(),
            group: self.group.into(),
            resource: self.resource.into(),
            subresource: self.subresource.into(),
            namespace: self.namespace.into(),
            name: self.name.into(),
            ..Attributes::default()
        }
    }
}

/// A weak handle to the API server for a [`Service`]. Cheap to clone. Calls fail with 503 after the server
/// has stopped.
#[derive(Clone)]
pub struct Access {
    chain: Weak<HandlerChain>,
    registry: Registry,
}

impl Access {
    pub(super) fn new(chain: &Arc<HandlerChain>) -> Self {
        Self { chain: Arc::downgrade(chain), registry: chain.registry.clone() }
    }

    /// Registers `service` for `/kontiki/v1/NAME` and its subpaths. A name that starts with a slash is
    /// instead an exact path, which requires permission for that non-resource URL.
    pub fn serve(&self, name: &'static str, service: Arc<dyn Service>) {
        if let Ok(chain) = self.chain() {
            chain.services.insert(name, service);
        }
    }

    /// Returns the registry: the catalog, watch cache and objects. Access through it bypasses authorization.
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Whether the user `caller` is authorized for the action.
    pub async fn may(&self, caller: &Caller, action: Action<'_>) -> bool {
        self.require(caller, action).await.is_ok()
    }

    /// Authorizes the action, failing with the same status as a direct request would. An allowed read of
    /// secret data is audited if this future is awaited within [`Service::serve`].
    pub fn require(&self, caller: &Caller, action: Action<'_>) -> BoxFuture<'static, Result<(), Status>> {
        let (chain, requester, what) = (self.chain(), identity(caller), action.attributes());
        async move {
            let chain = chain?;
            chain.readiness.authorizer.require(&requester, &what).await?;
            secret_reads::record_read(what);
            Ok(())
        }
        .boxed()
    }

    /// Authorizes the action once a minute, and resolves when it is no longer allowed.
    pub fn until_forbidden(&self, caller: &Caller, action: Action<'_>) -> BoxFuture<'static, ()> {
        let Ok(chain) = self.chain() else { return std::future::ready(()).boxed() };
        let (authorizer, requester, what) =
            (chain.readiness.authorizer.clone(), identity(caller), action.attributes());
        async move {
            while authorizer.authorize(&requester, &what).await.is_allowed() {
                tokio::time::sleep(limits::REAUTHENTICATION_PERIOD).await;
            }
        }
        .boxed()
    }

    /// Executes a nested API request as the user `caller`, through authorization, admission and audit. The
    /// nested request takes no flow control seat: the outer request already holds one, and waiting for a
    /// second seat could deadlock.
    #[boxed]
    pub async fn request(
        &self,
        caller: &Caller,
        mut request: Request<Bytes>,
    ) -> Result<http::Response<Body>, Status> {
        let chain = self.chain()?;
        request.headers_mut().remove(header::AUTHORIZATION);
        request.headers_mut().entry(header::HOST).or_insert(HeaderValue::from_static("local"));
        let mut from = Connection::local(identity(caller));
        from.is_nested = true;
        let (ours, theirs) = tokio::io::duplex(limits::LOCAL_CHANNEL_BYTES);
        let tasks = chain.lifecycle.tasks.clone();
        tasks.spawn("nested connection", connection::serve(chain, theirs, from));
        let (mut sender, driving) = http_client::handshake(Box::new(ours)).await.map_err(|_| stopping())?;
        tasks.spawn("nested client", driving.map(drop));
        let response = sender.send_request(request.map(http_client::full)).await.map_err(|_| stopping())?;
        Ok(response.map(boxed_body))
    }

    /// Like [`Access::request`], with JSON request and response bodies. PATCH sends a merge patch. A non-2xx
    /// response is an error.
    #[boxed]
    pub async fn json(
        &self,
        caller: &Caller,
        method: Method,
        uri: &str,
        body: Option<&Value>,
    ) -> Result<Value, Status> {
        let media = if method == Method::PATCH { "application/merge-patch+json" } else { reply::JSON };
        let body = body.map(|body| Bytes::from(body.to_string())).unwrap_or_default();
        let request =
            Request::builder().method(method).uri(uri).header(header::CONTENT_TYPE, media).body(body);
        let request = request.map_err(|why| Status::bad_request(format!("{uri}: {why}")))?;
        let response = self.request(caller, request).await?;
        let code = response.status();
        let body = http_client::read(response.into_body(), limits::NESTED_RESPONSE_BYTES_MAX).await;
        let body = body.map_err(Status::internal)?;
        if code.is_success() {
            return api::json::from_slice(&body).map_err(Status::internal);
        }
        Err(api::json::from_slice(&body).unwrap_or_else(|_| Status::internal(format!("{uri}: {code}"))))
    }

    /// Sends a request to a node agent with the server's client certificate, which has full access. The
    /// caller must limit the duration and size of the response.
    #[boxed]
    pub async fn node(
        &self,
        name: &str,
        mut request: Request<Bytes>,
    ) -> Result<http::Response<Body>, Status> {
        let nodes = self.chain()?.rest.nodes.clone();
        let address = node::locate(&self.registry, name).await?;
        let host = SocketAddr::new(address.ip, address.port).to_string();
        request.headers_mut().insert(header::HOST, HeaderValue::try_from(host).map_err(Status::internal)?);
        let mut sender = nodes.connect(&address, None).await?;
        Ok(node::send(&mut sender, request.map(http_client::full)).await?.map(boxed_body))
    }

    fn chain(&self) -> Result<Arc<HandlerChain>, Status> {
        self.chain.upgrade().filter(|chain| !chain.lifecycle.closed.is_cancelled()).ok_or_else(stopping)
    }
}

fn identity(caller: &Caller) -> Identity {
    Identity { caller: caller.clone() }.authenticated()
}

fn stopping() -> Status {
    Status::unavailable("the server is stopping")
}

fn boxed_body(body: Incoming) -> Body {
    body.map_err(BoxError::from).boxed_unsync()
}
