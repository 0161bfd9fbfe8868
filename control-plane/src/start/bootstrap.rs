//! The task that makes a started server ready, and then maintains its presence in the cluster.

use std::net::{IpAddr, SocketAddr};

use api::Status;
use futures::{FutureExt as _, future::OptionFuture};
use operations::{
    lineage::{Recorder, Start},
    presence::Presence,
    settings::ranges,
    upgrade,
};
use registry::Registry;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::{
    Wiring,
    progress::{Progress, StartStage},
};
use crate::{Component, Error, control_plane::as_admin, crds};

/// Spawns the task. It cancels [`Wiring::is_bootstrapped`] when the default objects and the CRDs exist.
pub(super) fn spawn(
    wiring: &Wiring<'_>,
    progress: Progress,
    definitions: Vec<crds::Definition>,
    mut recorder: Option<Recorder>,
    rotating_ca: watch::Receiver<String>,
) {
    let Wiring { plan, this, tasks, backend, .. } = wiring;
    let (options, store) = (&plan.options, backend.member().cloned());
    let (registry, api) = (wiring.registry.clone(), wiring.api.clone());
    let (stop, is_bootstrapped) = (wiring.stop(), wiring.is_bootstrapped.clone());
    let advertised = SocketAddr::new(options.advertise, wiring.shared_port());
    let connect = plan.mode.connect();
    let presence = Presence::new(registry.clone(), this, rotating_ca, store.clone(), advertised, connect);
    let dns_address =
        (!options.disable.contains(&Component::Dns)).then(|| ranges::dns_address(options.service_cidr));
    let new_replica = plan.replicas.clone().zip(store.clone());
    let new_replica = new_replica.filter(|_| !matches!(plan.start, Start::Resume(_)));
    #[cfg(feature = "rocksdb")]
    let data_dir = backend.on_disk(&plan.mode).map(|_| options.data_dir.clone());
    let logging = log_progress(progress.clone(), is_bootstrapped.clone(), stop.clone());
    tasks.spawn_essential_infallible("the startup log", logging);
    let crds = crds::Installer { definitions, server_name: options.name.clone(), store };
    tasks.spawn_essential("bootstrap", async move {
        if let Some((replicas, member)) = new_replica {
            stop.run_until_cancelled(replicas.majority(member)).await;
        }
        let version = registry.catalog().version();
        let creation = create_objects(&registry, advertised.port(), dns_address, &progress, &api, crds);
        let Some(created) = stop.run_until_cancelled(creation).await else { return Ok(()) };
        created?;
        progress.enter(StartStage::Api);
        if let Some(recorder) = &mut recorder {
            recorder.update().await?;
        }
        #[cfg(feature = "rocksdb")]
        if let Some(data_dir) = &data_dir {
            let cleaning = operations::backup::restore::clean_up(data_dir, &registry);
            stop.run_until_cancelled(cleaning.boxed()).await;
        }
        is_bootstrapped.cancel();
        let emulation = upgrade::emulation::end(registry.clone(), version).boxed();
        let maintenance = futures::future::join3(
            stop.run_until_cancelled(emulation),
            stop.run_until_cancelled(registry.keep_claims_repaired()),
            presence.run(stop.clone()),
        );
        tokio::select! {
            biased;
            _ = maintenance => {}
            Some(failed) = OptionFuture::from(recorder.map(Recorder::run)) => failed?,
        }
        Ok(())
    });
}

async fn log_progress(progress: Progress, is_bootstrapped: CancellationToken, stop: CancellationToken) {
    stop.run_until_cancelled(progress.log_during(is_bootstrapped.cancelled().boxed())).await;
    stop.cancelled().await;
}

/// Creates the default objects, and then installs the CRDs.
async fn create_objects(
    registry: &Registry,
    api_port: u16,
    dns_address: Option<IpAddr>,
    progress: &Progress,
    api: &apiserver::Handle,
    crds: crds::Installer,
) -> Result<(), Error> {
    let mut has_logged = false;
    let mut backoff = retry::STARTUP.backoff();
    // Retry indefinitely, because these requests can fail only while the store has no leader.
    loop {
        let why = match registry.has_unserved_objects().await {
            Ok(true) => return Err(Error::NotGeneric),
            Ok(false) => match create_defaults(registry, api_port, dns_address).await {
                Ok(()) => break,
                Err(why) => why,
            },
            Err(why) => why,
        };
        if !has_logged {
            info!(%why, "waiting for the store to have a leader");
            has_logged = true;
        }
        backoff.wait().await;
    }
    api.set_lacks_defaults(false);
    progress.enter(StartStage::Crds);
    if crds.definitions.is_empty() {
        return Ok(());
    }
    crds.run(&as_admin(api)).await
}

async fn create_defaults(
    registry: &Registry,
    api_port: u16,
    dns_address: Option<IpAddr>,
) -> Result<(), Status> {
    registry::bootstrap::ensure(registry).await?;
    registry::bootstrap::publish_api(registry, api_port).await?;
    let Some(dns_address) = dns_address else { return Ok(()) };
    registry::bootstrap::publish_dns(registry, dns_address).await
}
