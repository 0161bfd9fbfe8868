//! What a service or a task of the embedding program can ask of the server that it runs in.

use std::{
    net::SocketAddr,
    sync::{Arc, Weak},
};

use api::Status;
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use http::{HeaderValue, Method, Request, header};
use http_body_util::{BodyExt as _, Limited};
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
    rest::Review,
};

/// A verb on a resource, in the words of RBAC. An empty namespace or name means all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Action<'a> {
    /// `get`, `list`, `create`, ...
    pub verb: &'a str,
    /// API group; empty for the core group.
    pub group: &'a str,
    /// Plural name.
    pub resource: &'a str,
    /// Subresource, or empty.
    pub subresource: &'a str,
    /// Namespace. Rules for a Namespace object are looked up in that namespace, so name it here too.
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

/// A way into the server for a [`Service`]. Cheap to clone. It does not keep the server alive: once that is gone, calls fail with 503.
#[derive(Clone)]
pub struct Access {
    chain: Weak<HandlerChain>,
    registry: Registry,
}

impl Access {
    pub(super) fn new(chain: &Arc<HandlerChain>) -> Self {
        Self { chain: Arc::downgrade(chain), registry: chain.registry.clone() }
    }

    /// Has `service` answer `/kontiki/v1/NAME` and all paths below it. A name that begins with a slash is one whole path, which
    /// needs a rule for that non-resource URL.
    pub fn serve(&self, name: &'static str, service: Arc<dyn Service>) {
        if let Ok(chain) = self.chain() {
            chain.services.insert(name, service);
        }
    }

    /// The catalog, the watch cache and the objects. Nothing that is read there is authorized.
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Whether the caller may do this.
    pub async fn may(&self, caller: &Caller, action: Action<'_>) -> bool {
        self.require(caller, action).await.is_ok()
    }

    /// Fails as a request for this would if the caller may not do it. A permitted read of secret data is audited, provided that
    /// this is awaited within [`Service::serve`].
    pub fn require(&self, caller: &Caller, action: Action<'_>) -> BoxFuture<'static, Result<(), Status>> {
        let (chain, who, what) = (self.chain(), identity(caller), action.attributes());
        async move {
            let chain = chain?;
            chain.readiness.authorizer.require(&who, &what).await?;
            secret_reads::note(what);
            Ok(())
        }
        .boxed()
    }

    /// Ends when the rules have changed and no longer allow the action. Make it before [`Access::require`], so that no change is missed.
    pub fn until_forbidden(&self, caller: &Caller, action: Action<'_>) -> BoxFuture<'static, ()> {
        let Ok(chain) = self.chain() else { return std::future::ready(()).boxed() };
        let review = Review::new(chain.readiness.authorizer.clone(), identity(caller), action.attributes());
        async move { review.refused().await }.boxed()
    }

    /// Executes a request as the caller, through authorization, admission and audit. It takes no seat: the request on whose behalf it
    /// is made has one, and must not wait for itself.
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
        tasks.spawn(connection::serve(chain, theirs, from));
        let (mut sender, driving) = http_client::handshake(Box::new(ours)).await.map_err(|_| stopping())?;
        tasks.spawn(driving);
        let answer = sender.send_request(request.map(http_client::full)).await.map_err(|_| stopping())?;
        Ok(answer.map(boxed_body))
    }

    /// [`Access::request`] with JSON in both directions; a PATCH is a merge patch. Any answer but a success is an error.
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
        let answer = self.request(caller, request).await?;
        let code = answer.status();
        let body = read(answer.into_body()).await?;
        if code.is_success() {
            return serde_json::from_slice(&body).map_err(Status::internal);
        }
        Err(serde_json::from_slice(&body).unwrap_or_else(|_| Status::internal(format!("{uri}: {code}"))))
    }

    /// Sends a request to the agent of a node, with the server's certificate, which the agent allows everything. The caller bounds
    /// the time and the bytes of the answer.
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

/// Boxed, because the compiler cannot prove that a future which holds this body is `Send` for every lifetime.
fn read(body: Body) -> BoxFuture<'static, Result<Bytes, Status>> {
    let collecting = Limited::new(body, limits::NESTED_ANSWER_BYTES_MAX).collect();
    collecting.map(|read| read.map(|body| body.to_bytes()).map_err(Status::internal)).boxed()
}
