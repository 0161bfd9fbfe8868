//! CSI driver registration.
//!
//! Registers and deregisters the CSI drivers found by the [plugin watcher](crate::plugin_watcher).

use std::{collections::BTreeMap, path::Path, time::Duration};

use client::error::chain;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::{Error, Registered, driver::Driver, node};
use crate::{limits, shared::Shared};

/// Creates the initial CSINode, retrying indefinitely. Registrations of CSI drivers wait meanwhile.
pub async fn ensure_csi_node(shared: &Shared) {
    let _turn = shared.csi.writing.lock().await;
    let mut backoff = retry::REQUEST.backoff();
    while let Err(error) = node::ensure_csi_node(shared).await {
        // Usually the Node is not registered yet.
        debug!(error = chain(&error), "the CSINode is not written yet");
        backoff.wait().await;
    }
}

fn check_versions(name: &str, versions: &[String]) -> Result<(), Error> {
    let is_ours = |version: &String| version.trim_start_matches('v').split('.').next() == Some("1");
    if versions.iter().any(is_ours) {
        return Ok(());
    }
    Err(Error::Versions(name.to_owned(), versions.to_vec()))
}

/// Registers a driver that was discovered at `socket` and serves requests at `endpoint`. Returns the UID of
/// the Node that now lists it.
pub async fn register(
    shared: &Shared,
    name: &str,
    versions: &[String],
    endpoint: &Path,
    socket: &Path,
) -> Result<String, Error> {
    check_versions(name, versions)?;
    let driver = Driver::new(endpoint, name, shared.measurements.clone());
    let node_info = driver.info().await;
    let _turn = shared.csi.writing.lock().await;
    let installed = match node_info {
        Ok(node_info) => node::install(shared, name, &node_info).await,
        Err(error) => Err(error.into()),
    };
    let is_registered = shared.csi.registered.borrow().contains_key(name);
    if installed.is_err() && !is_registered {
        // An entry from an earlier registration would attract pods. If this fails, the next attempt repeats it.
        drop(Box::pin(node::uninstall(shared, name)).await);
    }
    let node_uid = installed?;
    let registered = Registered { driver, socket: socket.to_owned() };
    shared.csi.registered.send_modify(|all| {
        let of_driver = all.entry(name.to_owned()).or_default();
        of_driver.retain(|earlier| earlier.socket != socket);
        of_driver.push(registered);
    });
    info!(driver = name, "a CSI driver has registered");
    Ok(node_uid)
}

/// Periodically refreshes the volume limits of drivers whose CSIDriver sets an update period. Never returns.
pub async fn refresh_limits(shared: &Shared) {
    shared.csi.objects.wait_synced().await;
    let mut registered = shared.csi.registered.subscribe();
    let mut refreshed: BTreeMap<String, Instant> = BTreeMap::new();
    loop {
        let (all, now) = (registered.borrow_and_update().clone(), Instant::now());
        refreshed.retain(|name, _| all.contains_key(name));
        let mut wait = limits::DRIVER_PERIOD_CHECK;
        for name in all.keys() {
            let Some(period) = limit_period(shared, name) else { continue };
            let last = refreshed.entry(name.clone()).or_insert(now);
            if now - *last >= period {
                *last = now;
                if let Err(error) = refresh_limit(shared, name).await {
                    warn!(
                        driver = name,
                        error = chain(&error),
                        "the volume limit of a CSI driver may be out of date"
                    );
                }
            }
            wait = wait.min(period - (now - *last));
        }
        let _ = tokio::time::timeout_at(now + wait, registered.changed()).await;
    }
}

/// Returns a driver's volume limit update period, if set.
pub(super) fn limit_period(shared: &Shared, name: &str) -> Option<Duration> {
    let seconds = shared.csi.objects.by_name(name)?.spec.node_allocatable_update_period_seconds?;
    u64::try_from(seconds).ok().filter(|seconds| *seconds > 0).map(Duration::from_secs)
}

/// Queries a driver's volume limit and updates the CSINode.
pub(super) async fn refresh_limit(shared: &Shared, name: &str) -> Result<(), Error> {
    let node_info = shared.csi.find(name)?.info().await?;
    let _turn = shared.csi.writing.lock().await;
    let is_still_there = shared.csi.registered.borrow().contains_key(name);
    if is_still_there { node::update(shared, name, &node_info).await } else { Ok(()) }
}

/// Deregisters the driver at `socket`, if any, unless it is also registered through another socket.
pub async fn deregister(shared: &Shared, socket: &Path) {
    let all = shared.csi.registered.borrow().clone();
    let gone = all.iter().find(|(_, of_driver)| of_driver.iter().any(|one| one.socket == socket));
    let Some((name, _)) = gone else { return };
    shared.csi.registered.send_modify(|all| {
        all.retain(|_, of_driver| {
            of_driver.retain(|one| one.socket != socket);
            !of_driver.is_empty()
        });
    });
    info!(driver = name, socket = %socket.display(), "a CSI driver has deregistered");
    let mut backoff = limits::PLUGIN_RETRY.backoff();
    loop {
        let turn = shared.csi.writing.lock().await;
        // The driver may have another socket, or may have re-registered in the meantime.
        if shared.csi.registered.borrow().contains_key(name) {
            return;
        }
        let Err(error) = node::uninstall(shared, name).await else { return };
        drop(turn);
        warn!(driver = name, error = chain(&error), "cannot remove a CSI driver from the Node and CSINode");
        backoff.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_csi_v1_is_supported() {
        let check = |versions: &[&str]| {
            check_versions("d", &versions.iter().map(|version| (*version).to_owned()).collect::<Vec<_>>())
        };
        assert!(check(&["1.0.0"]).is_ok() && check(&["v0.3.0", "1.2.0"]).is_ok());
        assert!(check(&[]).is_err() && check(&["0.3.0"]).is_err() && check(&["10.0.0"]).is_err());
    }
}
