//! The scheduler and controllers as separate processes: the same plugins, over TLS instead of an in-memory
//! channel.

use std::{path::PathBuf, sync::Arc, time::Duration};

use api::Cidrs;
use async_recursion::async_recursion as boxed;
use client::{
    Connection, Identity, Supervisor,
    grpc::{ClientTls, Remote},
};
use operations::files::read;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::{Error, plugins::scheduling};

/// Connection and identity options of a standalone scheduler or controller process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct Options {
    /// Name of this process, unique among the candidates of its leader election. No default.
    pub name: String,
    /// URLs of the API servers, `https://host:port`. No default.
    pub servers: Vec<String>,
    /// Certificate of the cluster CA. No default.
    pub ca: PathBuf,
    /// Client certificate of `system:kube-scheduler` or `system:kube-controller-manager`. No default.
    pub certificate: PathBuf,
    /// Private key of the client certificate. No default.
    pub key: PathBuf,
    /// Scheduler only: path of a `KubeSchedulerConfiguration` with profiles and extenders.
    pub scheduler_config: Option<PathBuf>,
    /// Controllers only: with `external`, Services of type `LoadBalancer` without a class are left to the
    /// cloud-controller-manager.
    pub cloud_provider: Option<crate::CloudProvider>,
    /// Settings that must be the same in the whole cluster.
    pub cluster: Shared,
}

/// Settings that must match in all processes of a cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct Shared {
    /// Pod CIDRs of the cluster.
    pub cluster_cidr: Cidrs,
    /// Leader election lease duration in seconds; at least 3. A standalone scheduler or controller process
    /// has no port to probe, so its failure is detected only by lease expiry.
    pub leadership_s: u64,
    /// Node monitor grace period, in seconds. A node that does not renew its Lease for this long is
    /// considered not ready.
    pub node_grace_s: u64,
    /// Seconds to keep a local volume's data after its claim is deleted, so that `kontiki undelete` can
    /// restore the claim and the data.
    pub local_volume_grace_s: u64,
    /// Eviction rates for nodes that are not ready.
    pub node_eviction: controllers::NodeEviction,
}

impl Default for Shared {
    fn default() -> Self {
        let defaults = crate::Options::default();
        Self {
            cluster_cidr: defaults.cluster_cidr,
            leadership_s: 3,
            node_grace_s: defaults.node_grace_s,
            local_volume_grace_s: defaults.local_volume_grace_s,
            node_eviction: defaults.node_eviction,
        }
    }
}

impl Options {
    fn connect(&self) -> Result<Remote, Error> {
        let tls = ClientTls::new(read(&self.ca)?, read(&self.certificate)?, read(&self.key)?);
        if self.name.is_empty() || self.servers.is_empty() {
            return Err(Error::options("name and servers must be set"));
        }
        Remote::connect(&self.servers, &tls).map_err(Error::options)
    }

    fn supervisor(&self, remote: Remote) -> Result<Supervisor, Error> {
        let supervisor =
            Supervisor::new(&self.name, Arc::new(remote)).election_objects(Arc::new(self.connect()?));
        Ok(supervisor.lease_duration(Duration::from_secs(self.cluster.leadership_s)))
    }
}

/// Runs the scheduler under leader election until `stop` is canceled.
#[boxed]
pub async fn scheduler(options: Options, stop: CancellationToken) -> Result<(), Error> {
    let supervisor = options.supervisor(options.connect()?)?;
    let scheduling =
        scheduling::options(options.scheduler_config.as_deref(), scheduler::Registry::default())?;
    let supervisor = supervisor.plugin(scheduler::Scheduling::new(scheduling));
    supervisor.run(stop).await.map_err(Error::options)
}

/// Runs the controllers under leader election until `stop` is canceled. The process impersonates each
/// controller's service account.
#[boxed]
pub async fn controllers(options: Options, stop: CancellationToken) -> Result<(), Error> {
    let remote = options.connect()?;
    let granter = Identity::service_account("kube-system", "kontiki-plugin-supervisor");
    let supervisor = options.supervisor(remote.impersonating(granter.name(), &granter.groups()))?;
    let supervisor = supervisor.identities(move |identity: &Identity| {
        let objects = match identity.name() {
            "system:kube-controller-manager" => remote.clone(),
            user => remote.impersonating(user, &identity.groups()),
        };
        Ok(Connection::new(Arc::new(objects)))
    });
    let shared = &options.cluster;
    let settings = controllers::Options {
        external_cloud_provider: options.cloud_provider.is_some(),
        node_eviction: shared.node_eviction,
        local_volume_grace_seconds: shared.local_volume_grace_s,
        cluster_cidrs: shared.cluster_cidr.iter().collect(),
        node_grace_seconds: shared.node_grace_s,
        root_ca: String::from_utf8_lossy(&read(&options.ca)?).into_owned(),
        ..controllers::Options::default()
    };
    let all = controllers::all(settings).map_err(Error::options)?;
    supervisor.plugins(all).run(stop).await.map_err(Error::options)
}
