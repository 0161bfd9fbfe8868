//! Registers and deregisters the DRA drivers found by the [plugin watcher](crate::plugin_watcher).

use std::path::Path;

use api::objects::{ListOptions, Scope};
use client::typed::{DeleteParams, resource_of};
use k8s_openapi::api::resource::v1::ResourceSlice;
use proto::dra::dra_plugin_client::DraPluginClient;
use tracing::{info, warn};

use super::{Drivers, Registered};
use crate::{limits, plugin_watcher::Error, shared::Shared, sys::socket};

/// The gRPC service that a driver must list among its supported versions.
const SERVICE: &str = "v1.DRAPlugin";

/// Registers a driver that was discovered at `socket` and serves requests at `endpoint`.
pub fn register(
    drivers: &Drivers,
    name: &str,
    services: &[String],
    endpoint: &Path,
    socket: &Path,
) -> Result<(), Error> {
    if !services.iter().any(|service| service == SERVICE) {
        return Err(Error::DraServices(name.to_owned(), services.to_vec(), SERVICE));
    }
    let client = DraPluginClient::new(socket::channel(endpoint));
    drivers.registered.send_modify(|all| {
        all.retain(|known| known.socket != socket);
        all.push(Registered { name: name.to_owned(), socket: socket.to_owned(), client });
    });
    info!(driver = name, "a DRA driver has registered");
    Ok(())
}

/// Deregisters the driver at `socket`, if any. Unless it re-registers soon, its ResourceSlices are deleted so
/// that the scheduler stops assigning pods that cannot start.
pub async fn deregister(shared: &Shared, socket: &Path) {
    let drivers = &shared.dra;
    let gone = drivers
        .registered
        .borrow()
        .iter()
        .find(|known| known.socket == socket)
        .map(|known| known.name.clone());
    let Some(name) = gone else { return };
    drivers.registered.send_modify(|all| all.retain(|known| known.socket != socket));
    info!(driver = name, "a DRA driver has deregistered");
    let scope = Scope { resource: resource_of::<ResourceSlice>(), namespace: String::new() };
    let field_selector = format!("spec.nodeName={},spec.driver={name}", shared.options.node_name);
    let selectors = ListOptions { field_selector, ..ListOptions::default() };
    loop {
        tokio::time::sleep(limits::DRA_WIPE_DELAY).await;
        if drivers.find(&name).is_some() {
            return;
        }
        let (objects, options) = (shared.client.objects(), shared.client.write_options());
        match objects.delete_collection(&scope, &selectors, DeleteParams::default().body(), options).await {
            Ok(()) => return,
            Err(error) => {
                warn!(driver = name, %error, "the ResourceSlices of a deregistered DRA driver could not be deleted")
            }
        }
    }
}
