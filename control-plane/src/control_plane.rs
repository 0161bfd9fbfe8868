//! A running server: store member, API server, scheduler and controllers in one process, or a subset of them.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

use async_recursion::async_recursion as boxed;
use client::{Client, grpc::Remote};
#[cfg(feature = "rocksdb")]
use operations::backup;
use operations::{ClusterAdmin, pki::Pki};
use registry::Caller;
use tasks::TaskSet;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::{Builder, Error, limits::STOP_TIMEOUT, start::progress::Progress};

/// A running server, started by a [`Builder`].
///
/// Dropping a `ControlPlane` terminates its tasks and threads and closes its sockets, as if its process had
/// been killed. That happens in the background, so call [`stop`](Self::stop) before starting another server
/// on the same port or data directory.
pub struct ControlPlane {
    pub(crate) name: String,
    pub(crate) pki: Pki,
    pub(crate) address: SocketAddr,
    pub(crate) store: Option<store::Handle>,
    pub(crate) admin: Option<ClusterAdmin>,
    pub(crate) peer_routes: Option<Routes>,
    #[cfg(feature = "rocksdb")]
    pub(crate) backups: Option<Arc<backup::service::Service>>,
    pub(crate) api: apiserver::Handle,
    /// Canceled when the default objects exist and the builder's CRDs are established.
    pub(crate) is_bootstrapped: CancellationToken,
    pub(crate) progress: Progress,
    pub(crate) tasks: TaskSet<Error>,
}

impl ControlPlane {
    /// Returns a builder with default options.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Waits until the API is serving, the default objects exist and the builder's CRDs are established. This
    /// requires a quorum and has no timeout. Fails if the server stops; [`run`](Self::run) then returns the
    /// cause.
    #[boxed]
    pub async fn ready(&self) -> Result<(), Error> {
        let serving = async {
            let mut backoff = retry::STARTUP.backoff();
            while self.api.ready().await.is_err() {
                backoff.wait().await;
            }
        };
        let ready = async {
            self.is_bootstrapped.cancelled().await;
            self.progress.log_during(Box::pin(serving)).await;
        };
        self.tasks.exit_signal().run_until_cancelled(ready).await.ok_or(Error::Ended("the server"))
    }

    /// The name of this server.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the cluster keys as of startup, which can issue certificates for additional users.
    pub fn pki(&self) -> &Pki {
        &self.pki
    }

    /// Returns the listen address of the Kubernetes API.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the Kubernetes API URL for clients on this machine.
    pub fn url(&self) -> String {
        let ip = self.address.ip();
        let ip = if ip.is_unspecified() { IpAddr::V4(Ipv4Addr::LOCALHOST) } else { ip };
        format!("https://{}", SocketAddr::new(ip, self.address.port()))
    }

    /// Returns an administrator kubeconfig as JSON, which is valid YAML.
    pub fn kubeconfig(&self) -> Result<String, Error> {
        Ok(self.pki.admin_kubeconfig(&[("kontiki".to_owned(), self.url())])?)
    }

    /// Returns an in-process typed client with full permissions.
    ///
    /// A write that times out, is canceled or loses its server may still take effect; see [`client::Error`].
    pub fn client(&self) -> Client {
        Client::new(Arc::new(self.objects()))
    }

    /// Returns an in-process untyped client with full permissions.
    pub fn objects(&self) -> Remote {
        as_admin(&self.api)
    }

    /// Manages the cluster's join tokens, members and backups. Fails for a server without a data directory or
    /// a listener.
    pub fn admin(&self) -> Result<ClusterAdmin, Error> {
        self.admin.clone().ok_or_else(|| Error::options("`admin` requires a data directory and a listener"))
    }

    /// Returns a handle to the embedded store, if any, for watches, backups and leadership status.
    pub fn store(&self) -> Option<store::Handle> {
        self.store.clone()
    }

    /// The API server, which can be [mounted](apiserver::Handle::service) in the application's own HTTP
    /// server.
    pub fn api(&self) -> apiserver::Handle {
        self.api.clone()
    }

    /// Returns the Raft peer services of the embedded store, if any.
    #[doc(hidden)]
    pub fn peer_routes(&self) -> Option<Routes> {
        self.peer_routes.clone()
    }

    /// Returns the backup service enabled by [`Builder::backups`]. With [`Builder::host`], it has no schedule
    /// and the caller triggers backups.
    #[doc(hidden)]
    #[cfg(feature = "rocksdb")]
    pub fn backups(&self) -> Option<Arc<backup::service::Service>> {
        self.backups.clone()
    }

    /// Serves until `shutdown` is canceled, then stops gracefully. Returns an error if the server fails.
    #[boxed]
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), Error> {
        self.tasks.run(&shutdown, Some(STOP_TIMEOUT)).await.map_err(Error::of_tasks)
    }

    /// Stops gracefully, and releases the ports and the data directory. Watches end, and remaining clients
    /// and handles return errors.
    ///
    /// In-flight requests that still need the embedded store fail, and others get 10 seconds to finish. Tasks
    /// still running after 30 seconds are aborted and listed in [`Error::StopTimeout`].
    #[boxed]
    pub async fn stop(self) -> Result<(), Error> {
        self.tasks.shut_down(Some(STOP_TIMEOUT)).await.map_err(Error::of_tasks)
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
