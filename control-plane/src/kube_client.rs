//! kube-rs clients that reach the API server of this process in memory.
//!
//! The clients send REST requests over the HTTP/2 connection that plugins use for gRPC. There is no socket or
//! TLS, but each request is authorized, admitted and audited as usual (invariant C1). HTTP/2 does not support
//! connection upgrades, so `exec`, `attach` and `portforward` need a client created from
//! [`ControlPlane::kubeconfig`].

use api::objects::Fence;
use client::Context;
use http::{HeaderMap, HeaderValue, Request, header};
use registry::Caller;
use tonic::transport::Channel;
use tower::ServiceExt as _;

use crate::ControlPlane;

impl ControlPlane {
    /// Returns an in-process kube-rs client with full permissions. It cannot `exec`, `attach` or
    /// `portforward`.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use kontiki::k8s_openapi::api::core::v1::Namespace;
    ///
    /// let server = kontiki::ControlPlane::builder().in_memory().start().await?;
    /// let namespace = kube::Api::<Namespace>::all(server.kube_client()).get("default").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// After a transport error or a 5xx status, the outcome of a write is unknown. Retry with the same name or
    /// resource version, so that the write applies at most once.
    pub fn kube_client(&self) -> kube::Client {
        self.kube_client_as("kubernetes-admin", &["system:masters"])
    }

    /// Like [`ControlPlane::kube_client`], with the RBAC permissions of this user and these groups.
    pub fn kube_client_as(&self, user: &str, groups: &[&str]) -> kube::Client {
        let groups = groups.iter().map(|group| (*group).to_owned()).collect();
        let caller = Caller { user: user.to_owned(), groups, ..Caller::default() };
        connect(self.api().local_channel(caller), user, None)
    }
}

/// Gives a plugin a kube-rs client, so that a controller written with kube-rs runs as a plugin unchanged.
///
/// ```
/// use kontiki::{Context, KubeContext as _, Plugin, PluginError, Permissions};
/// use kontiki::k8s_openapi::api::core::v1::ConfigMap;
///
/// # async fn run_my_controller(_: kube::Client) {}
/// struct Mine;
///
/// #[kontiki::async_trait]
/// impl Plugin for Mine {
///     fn name(&self) -> &str {
///         "mine"
///     }
///
///     fn permissions(&self) -> Permissions {
///         Permissions::new().read::<ConfigMap>().write::<ConfigMap>()
///     }
///
///     async fn run(&self, context: Context) -> Result<(), PluginError> {
///         context.spawn(run_my_controller(context.kube_client()?));
///         Ok(())
///     }
/// }
/// ```
pub trait KubeContext {
    /// Returns a client with the plugin's identity. Its writes carry the fencing token of the plugin's
    /// current leadership term, so the API server rejects them with a conflict once another instance is the
    /// leader (invariant C4).
    fn kube_client(&self) -> Result<kube::Client, NotInProcess>;
}

/// The plugin does not run inside a [`ControlPlane`], so it has no in-memory connection.
#[derive(Debug, thiserror::Error)]
#[error("the plugin does not run in the process of an API server")]
#[non_exhaustive]
pub struct NotInProcess;

impl KubeContext for Context {
    fn kube_client(&self) -> Result<kube::Client, NotInProcess> {
        let channel = self.channel().ok_or(NotInProcess)?;
        Ok(connect(channel, &self.client.write_options().field_manager, self.fence()))
    }
}

pub(crate) fn connect(channel: Channel, field_manager: &str, fence: Option<&Fence>) -> kube::Client {
    let mut headers = HeaderMap::new();
    // Set the field manager through the user agent: the API server defaults it to the text before the first
    // slash.
    if let Ok(agent) = HeaderValue::from_str(&format!("{field_manager}/kube-rs")) {
        headers.insert(header::USER_AGENT, agent);
    }
    if let Some(fence) = fence {
        // If the fencing token is not a valid header value, send an empty one. The server rejects such a
        // write, but would accept a write without the header.
        let value = HeaderValue::from_str(&fence.to_header()).unwrap_or(HeaderValue::from_static(""));
        headers.insert(Fence::HEADER, value);
    }
    let service = channel.map_request(move |mut request: Request<kube::client::Body>| {
        request.headers_mut().extend(headers.clone());
        request.map(tonic::body::Body::new)
    });
    kube::Client::new(service, "default")
}
