//! Monitors the registered DRA drivers: whether they are running, and the health of their devices.

use std::{collections::BTreeMap, sync::Arc};

use api::objects::{ListOptions, Scope};
use client::typed::{DeleteParams, ListParams, resource_of};
use futures::{StreamExt, stream::FuturesUnordered};
use k8s_openapi::api::resource::v1::ResourceSlice;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tracing::{debug, warn};

use super::{
    Drivers,
    client::Client,
    health::{Devices, Reports},
};
use crate::{limits, shared::Shared};

/// Runs until shutdown.
pub async fn run(shared: Arc<Shared>, shutdown: CancellationToken) {
    let work =
        async { tokio::join!(Box::pin(follow_all(&shared.dra)), Box::pin(delete_stale_slices(&shared))) };
    shutdown.run_until_cancelled(work).await;
}

/// Runs one follower for each registration.
pub(super) async fn follow_all(drivers: &Drivers) {
    let (mut changes, mut followers, mut newest) = (drivers.changes(), FuturesUnordered::new(), 0);
    loop {
        for driver in changes.borrow_and_update().iter() {
            if driver.id > newest {
                newest = driver.id;
                followers.push(follow(drivers, driver.id, driver.client.clone()));
            }
        }
        tokio::select! {
            _ = changes.changed() => {}
            Some(()) = followers.next() => {}
        }
    }
}

/// Follows a driver until it is deregistered. A driver that is killed leaves its registration socket behind.
async fn follow(drivers: &Drivers, id: u64, client: Client) {
    let work = async {
        loop {
            let is_running = client.is_listening().await;
            publish(drivers, id, is_running, Devices::new());
            if is_running && let Err(status) = watch_health(drivers, id, &client).await {
                debug!(%status, "a DRA driver does not report device health");
            }
            publish(drivers, id, client.is_listening().await, Devices::new());
            sleep(limits::DRA_CHECK).await;
        }
    };
    let mut changes = drivers.changes();
    let deregistered =
        async { changes.wait_for(|all| all.iter().all(|driver| driver.id != id)).await.is_ok() };
    tokio::select! {
        () = Box::pin(work) => {}
        _ = deregistered => {}
    }
}

async fn watch_health(drivers: &Drivers, id: u64, client: &Client) -> Result<(), Status> {
    let (mut stream, mut reports) = (client.health().await?, Reports::default());
    loop {
        let expiry = reports.next_expiry();
        let reported = tokio::select! {
            message = stream.message() => match message? {
                Some(message) => message.devices,
                None => return Ok(()),
            },
            () = sleep_until(expiry.unwrap_or_else(Instant::now)), if expiry.is_some() => Vec::new(),
        };
        publish(drivers, id, true, reports.update(reported, Instant::now()));
    }
}

fn publish(drivers: &Drivers, id: u64, is_running: bool, health: Devices) {
    drivers.registered.send_if_modified(|all| {
        let Some(driver) = all.iter_mut().find(|driver| driver.id == id) else { return false };
        let is_changed = driver.is_running != is_running || driver.health != health;
        (driver.is_running, driver.health) = (is_running, health);
        is_changed
    });
}

/// Deletes the node's ResourceSlices of each driver that has not been running for
/// [`limits::DRA_WIPE_DELAY`], so that the scheduler stops assigning pods that cannot start.
pub(crate) async fn delete_stale_slices(shared: &Shared) {
    // A driver may have been removed while the agent was not running.
    sleep(limits::DRA_WIPE_DELAY).await;
    let mut due = BTreeMap::new();
    for driver in publishers(shared).await {
        due.insert(driver, Instant::now());
    }
    let (mut changes, mut running) = (shared.dra.changes(), shared.dra.running());
    loop {
        let before = std::mem::replace(&mut running, shared.dra.running());
        for stopped in before.difference(&running) {
            due.insert(stopped.clone(), Instant::now() + limits::DRA_WIPE_DELAY);
        }
        due.retain(|driver, _| !running.contains(driver));
        let next = due.iter().map(|(driver, at)| (*at, driver.clone())).min();
        let (at, driver) = next.unwrap_or_else(|| (Instant::now(), String::new()));
        tokio::select! {
            biased;
            _ = changes.changed() => {}
            () = sleep_until(at), if !due.is_empty() => {
                due.remove(&driver);
                if !delete_slices(shared, &driver).await {
                    due.insert(driver, Instant::now() + limits::DRA_WIPE_DELAY);
                }
            }
        }
    }
}

/// Returns the driver of each of the node's ResourceSlices.
async fn publishers(shared: &Shared) -> Vec<String> {
    let params = ListParams::default().fields(&format!("spec.nodeName={}", shared.options.node_name));
    let mut backoff = retry::REQUEST.backoff();
    loop {
        match shared.client.all::<ResourceSlice>().list_with(&params).await {
            Ok(slices) => return slices.into_iter().map(|slice| slice.spec.driver).collect(),
            Err(error) if error.is_not_found() => return Vec::new(),
            Err(error) => debug!(%error, "cannot list the node's ResourceSlices"),
        }
        backoff.wait().await;
    }
}

/// Returns true on success.
async fn delete_slices(shared: &Shared, driver: &str) -> bool {
    let scope = Scope { resource: resource_of::<ResourceSlice>(), namespace: String::new() };
    let field_selector = format!("spec.nodeName={},spec.driver={driver}", shared.options.node_name);
    let selectors = ListOptions { field_selector, ..ListOptions::default() };
    let (objects, options) = (shared.client.objects(), shared.client.write_options());
    let deleted =
        objects.delete_collection(&scope, &selectors, DeleteParams::default().body(), options).await;
    deleted
        .inspect_err(|error| warn!(driver, %error, "cannot delete the ResourceSlices of a DRA driver"))
        .is_ok()
}
