//! The users of a test cluster.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use apiserver::pki::Issued;
use http::Request;
use http_body_util::BodyExt as _;
use http_client::{BoxError, tls::Trust};
use kube::client::{Body, middleware::BaseUriLayer, retry::RetryPolicy};
use operations::pki::{self, Pki};
use tower::ServiceBuilder;

use super::Error;

/// The connect timeout, which matches the kube-rs default.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// A user with a client certificate for a [`Cluster`](super::Cluster); see
/// [`Cluster::user`](super::Cluster::user).
#[derive(Clone)]
pub struct User {
    url: String,
    ca: String,
    issued: Issued,
}

impl User {
    pub(super) fn issue(pki: &Pki, server: SocketAddr, name: &str, groups: &[&str]) -> Result<Self, Error> {
        let issued = pki.client(name, groups)?;
        Ok(Self { url: format!("https://{server}"), ca: pki.ca().to_owned(), issued })
    }

    /// A kubeconfig with this user's certificate, as JSON.
    pub fn kubeconfig(&self) -> String {
        pki::kubeconfig(&self.ca, &self.issued, &[("kontiki".to_owned(), self.url.clone())])
    }

    /// A kube-rs client with this user's certificate.
    pub fn client(&self) -> Result<kube::Client, Error> {
        // Build the client manually, because `kube::Client::try_from` would install a process-wide default
        // rustls provider.
        let connect = || -> Result<kube::Client, BoxError> {
            let trust = Trust::bundle(self.ca.as_bytes())?;
            let tls = trust.with_identity(self.issued.certificate.as_bytes(), self.issued.key.as_bytes())?;
            let https = http_client::Client::builder(Arc::new(tls)).connect_timeout(CONNECT_TIMEOUT).build();
            let send = move |request: Request<Body>| {
                let response = https.request(request.map(|body| body.map_err(BoxError::from).boxed_unsync()));
                futures::TryFutureExt::err_into::<BoxError>(response)
            };
            let layers = ServiceBuilder::new().layer(BaseUriLayer::new(self.url.parse()?));
            Ok(kube::Client::new(layers.retry(RetryPolicy::server_retry()).service_fn(send), "default"))
        };
        connect().map_err(Error::Client)
    }
}
