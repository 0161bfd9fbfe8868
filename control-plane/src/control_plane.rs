//! A running server: store member, API server, scheduler and controllers in one process, or any part of that.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

use async_recursion::async_recursion as boxed;
use client::{Client, grpc::Remote};
use operations::{ClusterAdmin, backup, pki::Pki};
use registry::Caller;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::{Builder, Error, limits::START_RETRY, startup::Progress, tasks::Tasks};

/// A running server, started by a [`Builder`].
///
/// Dropping it ends its tasks and threads and closes its sockets, as if its process had been killed. That happens in the background,
/// so use [`stop`](Self::stop) before you start another server on the same port or data directory.
pub struct ControlPlane {
    pub(crate) name: String,
    pub(crate) pki: Pki,
    pub(crate) address: SocketAddr,
    pub(crate) store: Option<store::Handle>,
    pub(crate) admin: Option<ClusterAdmin>,
    pub(crate) peer_routes: Option<Routes>,
    pub(crate) backups: Option<Arc<backup::service::Service>>,
    pub(crate) api: apiserver::Handle,
    /// Cancelled when the default objects exist and the builder's CRDs are established.
    pub(crate) is_bootstrapped: CancellationToken,
    pub(crate) progress: Progress,
    pub(crate) tasks: Tasks,
}

impl ControlPlane {
    /// Begins to describe a server.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Waits until the API serves, the default objects exist and the builder's CRDs are established. That takes a majority of the
    /// servers, however long they need. Fails if the server has to stop; [`run`](Self::run) then says why.
    #[boxed]
    pub async fn ready(&self) -> Result<(), Error> {
        let serving = async {
            while self.api.ready().await.is_err() {
                tokio::time::sleep(START_RETRY).await;
            }
        };
        let ready = async {
            self.is_bootstrapped.cancelled().await;
            self.progress.log_during(Box::pin(serving)).await;
        };
        self.tasks.has_ended.run_until_cancelled(ready).await.ok_or(Error::Ended("the server"))
    }

    /// The name of this server.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The cluster's keys as they were when the server started, which issue certificates for further users.
    pub fn pki(&self) -> &Pki {
        &self.pki
    }

    /// Where the Kubernetes API is served.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Where the Kubernetes API is served, as a URL for clients on this machine.
    pub fn url(&self) -> String {
        let ip = self.address.ip();
        let ip = if ip.is_unspecified() { IpAddr::V4(Ipv4Addr::LOCALHOST) } else { ip };
        format!("https://{}", SocketAddr::new(ip, self.address.port()))
    }

    /// A kubeconfig with all rights, as YAML (JSON).
    pub fn kubeconfig(&self) -> Result<String, Error> {
        Ok(self.pki.admin_kubeconfig(&[("kontiki".to_owned(), self.url())])?)
    }

    /// A typed client with all rights, in memory.
    pub fn client(&self) -> Client {
        Client::new(Arc::new(self.objects()))
    }

    /// The verbs of the API with all rights, in memory.
    pub fn objects(&self) -> Remote {
        as_admin(&self.api)
    }

    /// Manages the cluster's join tokens, members and backups. Fails for a server without a data directory or a listener.
    pub fn admin(&self) -> Result<ClusterAdmin, Error> {
        self.admin.clone().ok_or_else(|| Error::options("`admin` requires a data directory and a listener"))
    }

    /// The store below, if it is in this process: watch it, back it up, ask who leads.
    pub fn store(&self) -> Option<store::Handle> {
        self.store.clone()
    }

    /// The API server, which can be [mounted](apiserver::Handle::service) in the application's own HTTP server.
    pub fn api(&self) -> apiserver::Handle {
        self.api.clone()
    }

    /// What the other members of the store call, if the store is in this process.
    pub fn peer_routes(&self) -> Option<Routes> {
        self.peer_routes.clone()
    }

    /// The service that [`Builder::backups`] has asked for. With [`Builder::host`] it has no schedule, and the caller makes the backups.
    pub fn backups(&self) -> Option<Arc<backup::service::Service>> {
        self.backups.clone()
    }

    /// Serves until `shutdown`, then stops in order; or returns why the server had to stop.
    #[boxed]
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), Error> {
        self.tasks.run(shutdown).await
    }

    /// Stops gracefully, and releases the ports and the data directory. Watches end, and remaining clients and handles return errors.
    ///
    /// Open requests that still need the embedded store fail, and others get 10 seconds to finish. Parts that still run after 30
    /// seconds are aborted and named in [`Error::StopTimeout`].
    #[boxed]
    pub async fn stop(self) -> Result<(), Error> {
        self.tasks.shut_down().await
    }
}

pub(crate) fn as_admin(api: &apiserver::Handle) -> Remote {
    let admin = Caller {
        user: "kubernetes-admin".to_owned(),
        groups: vec!["system:masters".to_owned()],
        ..Caller::default()
    };
    Remote::from_channel(api.local_channel(admin))
}
