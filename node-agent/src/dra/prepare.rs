//! Prepares and unprepares a pod's claims. Both operations are idempotent.

use std::collections::BTreeSet;

use k8s_openapi::api::{core::v1::Pod, resource::v1::ResourceClaim};
use proto::dra as v1;

use super::{
    Drivers, Error,
    claim::{self, Claim, Device},
    client::Client,
};
use crate::{checkpoint, shared::Shared, spec};

/// Prepares all of a pod's claims. Called for each new sandbox, because preparation does not survive a
/// reboot. Nothing is prepared unless the pod may use all of its claims.
pub async fn prepare(shared: &Shared, pod: &Pod) -> Result<(), Error> {
    let mut claims = Vec::new();
    for name in claim::names(pod)? {
        let object = shared.client.namespaced::<ResourceClaim>(spec::namespace(pod)).get(name).await;
        let object = object.map_err(|e| Error::Fetch(name.to_owned(), e))?;
        claims.push(Claim::of(&object, pod)?);
    }
    if claims.is_empty() {
        return Ok(());
    }
    prepare_claims(&shared.dra, spec::uid(pod), claims).await
}

/// Calls each driver once, with those of its claims that are not prepared yet.
pub(super) async fn prepare_claims(
    drivers: &Drivers,
    uid: &str,
    mut claims: Vec<Claim>,
) -> Result<(), Error> {
    // All pods lock their claims in the same order, which prevents deadlocks.
    claims.sort_by(|a, b| a.uid.cmp(&b.uid));
    claims.dedup_by(|a, b| a.uid == b.uid);
    let names: BTreeSet<String> = claims.iter().flat_map(|claim| claim.drivers.keys().cloned()).collect();
    let (mut clients, mut turns) = (Vec::new(), Vec::new());
    // Wait for the drivers before checkpointing the claims. A checkpointed claim must be unprepared by its
    // driver, so a driver that never registers would block the pod's deletion.
    for name in names {
        let client = drivers.wait_for(&name).await?;
        clients.push((name, client));
    }
    for claim in &mut claims {
        turns.push(drivers.calling.lock(claim.uid.clone()).await);
        refuse_replaced(drivers, uid, claim)?;
        if let Some(prepared) = drivers.prepared.lock().get(&claim.uid) {
            claim.clone_from(prepared);
        }
    }
    checkpoint_claims(drivers, uid, &claims)?;
    for (driver, client) in clients {
        prepare_at(&client, &driver, &mut claims).await?;
    }
    checkpoint_claims(drivers, uid, &claims)?;
    drivers.prepared.lock().extend(claims.into_iter().map(|claim| (claim.uid.clone(), claim)));
    drop(turns);
    Ok(())
}

/// Fails while a force-deleted pod may still use the devices of an earlier claim with the same name.
fn refuse_replaced(drivers: &Drivers, uid: &str, claim: &Claim) -> Result<(), Error> {
    drivers.claims.with_all(|pods| {
        let mut others = pods.iter().filter(|(other, _)| *other != uid).flat_map(|(_, claims)| claims);
        match others
            .find(|old| old.namespace == claim.namespace && old.name == claim.name && old.uid != claim.uid)
        {
            Some(old) => Err(Error::Replaced(old.name.clone(), old.uid.clone())),
            None => Ok(()),
        }
    })
}

async fn prepare_at(client: &Client, driver: &str, claims: &mut [Claim]) -> Result<(), Error> {
    const METHOD: &str = "NodePrepareResources";
    let batch: Vec<&mut Claim> =
        claims.iter_mut().filter(|claim| matches!(claim.drivers.get(driver), Some(None))).collect();
    if batch.is_empty() {
        return Ok(());
    }
    let request =
        v1::NodePrepareResourcesRequest { claims: batch.iter().map(|claim| message(claim)).collect() };
    let mut responses: v1::NodePrepareResourcesResponse = client.call(METHOD, request).await?;
    for claim in batch {
        let response = responses.claims.remove(&claim.uid);
        let response = response.ok_or_else(|| Error::Skipped(METHOD, claim.name.clone()))?;
        if !response.error.is_empty() {
            return Err(Error::Refused(METHOD, claim.name.clone(), response.error));
        }
        claim.drivers.insert(driver.to_owned(), Some(response.devices.into_iter().map(device).collect()));
    }
    Ok(())
}

/// Unprepares a terminated pod's claims, except those that other pods still use. Calls each driver once.
pub async fn unprepare(drivers: &Drivers, uid: &str) -> Result<(), Error> {
    let (mut claims, mut turns) = (drivers.claims(uid), Vec::new());
    claims.sort_by(|a, b| a.uid.cmp(&b.uid));
    for claim in &claims {
        turns.push(drivers.calling.lock(claim.uid.clone()).await);
    }
    let count = claims.len();
    drivers.claims.with_all(|pods| {
        let others = || pods.iter().filter(|(other, _)| *other != uid).flat_map(|(_, theirs)| theirs);
        claims.retain(|claim| others().all(|theirs| theirs.uid != claim.uid));
    });
    if claims.len() < count && !claims.is_empty() {
        // Release the shared claims first, so that a failure below does not keep them prepared.
        drivers.claims.update(uid, |known| known.clone_from(&claims))?;
    }
    drivers.prepared.lock().retain(|known, _| claims.iter().all(|claim| claim.uid != *known));
    let names: BTreeSet<&String> = claims.iter().flat_map(|claim| claim.drivers.keys()).collect();
    for driver in names {
        unprepare_at(drivers, driver, &claims).await?;
    }
    drivers.claims.remove(uid);
    drop(turns);
    Ok(())
}

async fn unprepare_at(drivers: &Drivers, driver: &str, claims: &[Claim]) -> Result<(), Error> {
    const METHOD: &str = "NodeUnprepareResources";
    let client = drivers.wait_for(driver).await?;
    let batch: Vec<v1::Claim> =
        claims.iter().filter(|claim| claim.drivers.contains_key(driver)).map(message).collect();
    let request = v1::NodeUnprepareResourcesRequest { claims: batch.clone() };
    let mut responses: v1::NodeUnprepareResourcesResponse = client.call(METHOD, request).await?;
    batch.into_iter().try_for_each(|claim| match responses.claims.remove(&claim.uid) {
        Some(response) if response.error.is_empty() => Ok(()),
        Some(response) => Err(Error::Refused(METHOD, claim.name, response.error)),
        None => Err(Error::Skipped(METHOD, claim.name)),
    })
}

fn checkpoint_claims(drivers: &Drivers, uid: &str, claims: &[Claim]) -> Result<(), checkpoint::Error> {
    drivers.claims.update(uid, |all| {
        all.retain(|known| claims.iter().all(|claim| claim.uid != known.uid));
        all.extend_from_slice(claims);
    })
}

fn message(claim: &Claim) -> v1::Claim {
    v1::Claim { namespace: claim.namespace.clone(), uid: claim.uid.clone(), name: claim.name.clone() }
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
