//! The parts of a server that maintain its place in the cluster: keys, members, upgrades and its address.

use std::sync::Arc;

use client::Plugin;
use futures::FutureExt as _;
use operations::{
    join::{self, membership::Members},
    pki::Pki,
    rotation::Rotator,
    upgrade,
};
use tokio::sync::watch;

use super::{Wiring, storage::Backend};
use crate::{Error, control_plane::as_admin, plugins::built_in};

/// Follows key rotations, if the server supports them. Returns the current cluster CA.
pub(super) fn follow_rotation(wiring: &Wiring<'_>, server: &apiserver::Server) -> watch::Receiver<String> {
    let Wiring { plan, this, tasks, backend, registry, api, .. } = wiring;
    let (published_ca, rotating_ca) = watch::channel(plan.pki.ca().to_owned());
    if let (Some(ca), Backend::Embedded { member, client_routes, .. }) = (plan.ca.clone(), backend) {
        let rotator = Rotator {
            options: this.clone(),
            registry: registry.clone(),
            api: api.clone(),
            client: client::Client::new(Arc::new(as_admin(api))),
            member: member.clone(),
            etcd: client_routes.clone(),
            on_change: Box::new(move |pki: &Pki| {
                ca.send_replace(built_in::cluster_ca(pki));
                published_ca.send_replace(pki.ca().to_owned());
            }),
        };
        tasks.spawn_endless("key rotation", rotator.serve(server).follow());
    }
    rotating_ca
}

/// Serves joins and upgrades. Returns the upgrade controller, if this server runs it.
pub(super) fn serve(wiring: &Wiring<'_>, server: &apiserver::Server) -> Option<Arc<dyn Plugin>> {
    let Wiring { plan, this, tasks, backend, registry, address, .. } = wiring;
    let Backend::Embedded { member, client_routes, .. } = backend else { return None };
    // An in-memory server cannot accept joins, because it has no key files to send to a joining server.
    if plan.mode.is_in_memory() {
        return None;
    }
    let (member, store) = (member.clone(), client_routes.clone());
    let members = Members { options: this.clone(), registry: registry.clone(), member, store };
    server.serve_membership(Box::new(members.clone()));
    if let Some(replicas) = plan.replicas.clone() {
        let admitting =
            wiring.stop().run_until_cancelled_owned(join::replicas::admit(replicas, members.clone()));
        let admitting = admitting.map(|result| result.unwrap_or(Ok(())).map_err(Error::from));
        tasks.spawn_essential("replica admission", admitting);
    }
    let controller = plan.options.upgrades.then(|| {
        let endpoint = upgrade::Endpoint::new(plan.options.name.clone(), registry.clone());
        server.handle().access().serve(upgrade::PATH, Arc::new(endpoint));
        Arc::new(upgrade::Controller { members: Box::new(members.clone()) }) as Arc<dyn Plugin>
    });
    if plan.mode.is_persistent() {
        tasks.spawn_endless("the peer URL", join::peer_url::maintain(members, address.port()).boxed());
    }
    controller
}

/// Stops the server when the machine's address changes.
pub(super) fn monitor_address(wiring: &Wiring<'_>) -> Result<(), Error> {
    if wiring.plan.mode.is_persistent()
        && let Some(own) = join::server::own_address(&wiring.this)?
    {
        let changed = wiring.stop().run_until_cancelled_owned(own.changed());
        let changed = changed.map(|moved| moved.map_or(Ok(()), |why| Err(Error::Address(why))));
        wiring.tasks.spawn_essential("the address monitor", changed);
    }
    Ok(())
}
