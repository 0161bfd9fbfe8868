//! The parts of a server that back up its store and volumes, and that protect a restored cluster.

use std::sync::Arc;

use futures::TryFutureExt as _;
use operations::backup::{self, probe::Dialer, service::Service};
use registry::Registry;
use tasks::TaskSet;

use super::{Mode, Plan, storage::Backend};
use crate::Error;

/// Refuses to start, and later stops the server, if a restored cluster has replaced this one. Then starts the
/// backups, if they are configured.
pub(super) async fn start(
    plan: &Plan,
    backend: &Backend,
    tasks: &TaskSet<Error>,
) -> Result<Option<Arc<Service>>, Error> {
    let Some(store) = backend.on_disk(&plan.mode) else { return Ok(None) };
    let (stop, this) = (tasks.stop_signal(), plan.options.operations());
    let dialer = match &plan.mode {
        Mode::Hosted(host) => Some(Dialer::Hosted { connect: host.connect, dial: host.store.raft.dial }),
        Mode::Persistent | Mode::InMemory | Mode::Fixture(_) => None,
    };
    Box::pin(backup::fence::check(&this, store, dialer.clone())).await?;
    let watching = backup::fence::watch(this.clone(), store.clone(), dialer, stop.clone());
    tasks.spawn_essential("the check for a restored cluster", watching.map_err(Error::from));
    let Some(options) = plan.backups.clone() else { return Ok(None) };
    let all = serde_json::to_value(&plan.options).unwrap_or_default();
    let service = Service::new(plan.options.backups(options), &this, all, store.clone(), stop.clone());
    if !plan.mode.is_hosted() {
        tasks.spawn_essential_infallible("the backups", service.clone().run());
    }
    Ok(Some(service))
}

/// Protects the volumes and the cluster set from a restored state. Must finish before the API is served.
pub(super) async fn protect_restored(
    plan: &Plan,
    backend: &Backend,
    registry: &Registry,
) -> Result<(), Error> {
    if backend.on_disk(&plan.mode).is_some() {
        let data_dir = &plan.options.data_dir;
        #[cfg(feature = "volume-backups")]
        let mark = volume_backups::mark_restored;
        // No controller would remove the mark, so the volumes could never be mounted.
        #[cfg(not(feature = "volume-backups"))]
        let mark = |_: &mut serde_json::Value| {};
        Box::pin(backup::volumes::protect(data_dir, registry, mark)).await.map_err(Error::Registry)?;
        #[cfg(feature = "multicluster")]
        backup::clusterset::suspend_members(data_dir, registry).await.map_err(Error::Registry)?;
    }
    Ok(())
}

/// Serves the backups of local volumes. Returns their controller, if this server runs it.
#[cfg(feature = "volume-backups")]
pub(super) fn serve_volumes(
    wiring: &super::Wiring<'_>,
    backups: &Service,
) -> Option<Arc<dyn client::Plugin>> {
    let Plan { options, mode, profiles, .. } = wiring.plan;
    // Disabling `local-storage` stops only the provisioner. Existing volumes stay in use, and need this controller.
    if mode.is_hosted() || options.apis != registry::Apis::Kubernetes {
        return None;
    }
    let has_location = wiring.plan.backups.as_ref().is_some_and(|backups| !backups.location.is_empty());
    let placement = Arc::new(super::volume_placement::VolumePlacement { profiles: profiles.clone() });
    let (controller, announcing) =
        volume_backups::serve(&wiring.api, backups.options(), &wiring.this, placement, has_location);
    wiring.tasks.spawn_endless("the backup location", announcing);
    options.controllers.then(|| Arc::new(controller) as Arc<dyn client::Plugin>)
}
