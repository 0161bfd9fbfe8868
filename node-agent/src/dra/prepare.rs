//! Prepares and unprepares a pod's claims. Both operations are idempotent.

use k8s_openapi::api::{core::v1::Pod, resource::v1::ResourceClaim};
use proto::dra as v1;

use super::{
    Drivers, Error,
    claim::{self, Claim, Device},
};
use crate::{checkpoint, limits::DRA_TIMEOUT, shared::Shared, spec, sys::socket::call_plugin};

/// Prepares all of a pod's claims. Called for each new sandbox, because preparation does not survive a
/// reboot.
pub async fn prepare(shared: &Shared, pod: &Pod) -> Result<(), Error> {
    let (drivers, uid) = (&shared.dra, spec::uid(pod));
    for name in claim::names(pod)? {
        let object = shared.client.namespaced::<ResourceClaim>(spec::namespace(pod)).get(name).await;
        let object = object.map_err(|e| Error::Fetch(name.to_owned(), e))?;
        let mut claim = Claim::of(&object, pod)?;
        let mut clients = Vec::new();
        // Wait for the drivers before checkpointing the claim. A checkpointed claim must be unprepared by its
        // driver, so a driver that never registers would block the pod's deletion.
        for driver in claim.drivers.keys() {
            clients.push((driver.clone(), drivers.wait_for(driver).await?));
        }
        let _turn = drivers.calling.lock(claim.uid.clone()).await;
        checkpoint_claim(drivers, uid, &claim)?;
        for (driver, mut client) in clients {
            let call = client
                .node_prepare_resources(v1::NodePrepareResourcesRequest { claims: claim_messages(&claim) });
            let response =
                call_plugin("NodePrepareResources", DRA_TIMEOUT, call).await?.claims.remove(&claim.uid);
            let response = response.ok_or_else(|| Error::Skipped("NodePrepareResources", name.to_owned()))?;
            if !response.error.is_empty() {
                return Err(Error::Refused("NodePrepareResources", name.to_owned(), response.error));
            }
            claim.drivers.insert(driver, Some(response.devices.into_iter().map(device).collect()));
        }
        checkpoint_claim(drivers, uid, &claim)?;
    }
    Ok(())
}

/// Unprepares a terminated pod's claims, except those that other pods still use.
pub async fn unprepare(drivers: &Drivers, uid: &str) -> Result<(), Error> {
    for claim in drivers.claims(uid) {
        let _turn = drivers.calling.lock(claim.uid.clone()).await;
        let is_shared = drivers.claims.with_all(|pods| {
            pods.iter()
                .any(|(other, claims)| other != uid && claims.iter().any(|theirs| theirs.uid == claim.uid))
        });
        if !is_shared {
            for driver in claim.drivers.keys() {
                unprepare_at(drivers, driver, &claim).await?;
            }
        }
        drivers.claims.update(uid, |claims| claims.retain(|known| known.uid != claim.uid))?;
    }
    drivers.claims.remove(uid);
    Ok(())
}

async fn unprepare_at(drivers: &Drivers, driver: &str, claim: &Claim) -> Result<(), Error> {
    let mut client = drivers.wait_for(driver).await?;
    let call =
        client.node_unprepare_resources(v1::NodeUnprepareResourcesRequest { claims: claim_messages(claim) });
    let name = claim.name.clone();
    match call_plugin("NodeUnprepareResources", DRA_TIMEOUT, call).await?.claims.remove(&claim.uid) {
        Some(response) if response.error.is_empty() => Ok(()),
        Some(response) => Err(Error::Refused("NodeUnprepareResources", name, response.error)),
        None => Err(Error::Skipped("NodeUnprepareResources", name)),
    }
}

fn checkpoint_claim(drivers: &Drivers, uid: &str, claim: &Claim) -> Result<(), checkpoint::Error> {
    drivers.claims.update(uid, |claims| {
        claims.retain(|known| known.uid != claim.uid);
        claims.push(claim.clone());
    })
}

fn claim_messages(claim: &Claim) -> Vec<v1::Claim> {
    vec![v1::Claim { namespace: claim.namespace.clone(), uid: claim.uid.clone(), name: claim.name.clone() }]
}

fn device(prepared: v1::Device) -> Device {
    Device {
        requests: prepared.request_names,
        pool: prepared.pool_name,
        name: prepared.device_name,
        share: prepared.share_id,
        cdi: prepared.cdi_device_ids,
    }
}
