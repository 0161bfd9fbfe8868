//! Registers and deregisters the DRA drivers found by the [plugin watcher](crate::plugin_watcher).

use std::{path::Path, sync::atomic::Ordering};

use tracing::info;

use super::{
    Drivers, Registered,
    client::{Client, SERVICES},
    health::Devices,
};
use crate::plugin_watcher::Error;

/// Registers a driver that was discovered at `socket` and serves requests at `endpoint`.
pub fn register(
    drivers: &Drivers,
    name: &str,
    services: &[String],
    endpoint: &Path,
    socket: &Path,
) -> Result<(), Error> {
    let client = Client::new(endpoint, services)
        .ok_or_else(|| Error::DraServices(name.to_owned(), services.to_vec(), SERVICES))?;
    drivers.registered.send_modify(|all| {
        all.retain(|known| known.socket != socket);
        all.push(Registered {
            id: drivers.registrations.fetch_add(1, Ordering::Relaxed) + 1,
            name: name.to_owned(),
            socket: socket.to_owned(),
            client,
            is_running: true,
            health: Devices::new(),
        });
    });
    info!(driver = name, "a DRA driver has registered");
    Ok(())
}

/// Deregisters the driver at `socket`, if any.
pub fn deregister(drivers: &Drivers, socket: &Path) {
    drivers.registered.send_if_modified(|all| {
        let Some(at) = all.iter().position(|known| known.socket == socket) else { return false };
        let gone = all.remove(at);
        info!(driver = gone.name, "a DRA driver has deregistered");
        true
    });
}
