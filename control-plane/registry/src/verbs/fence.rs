//! Fencing.
//!
//! Rejects writes from a client that is no longer the leader (invariant C4).

use api::{Status, objects::Fence, pointer::Pointer as _};
use store_client::{Compare, Revision};

use super::Core;
use crate::{
    storage::{TxnExtras, split},
    strategy::rules::text,
};

/// Checks that the client still holds its leader election Lease, and returns a transaction condition that the
/// Lease is unchanged. A concurrent renewal causes a retry; a new leader fails the write.
pub(super) async fn txn_extras(core: &Core, fence: Option<&Fence>, fresh: bool) -> Result<TxnExtras, Status> {
    let Some(fence) = fence else { return Ok(TxnExtras::default()) };
    let lost = || {
        let resource = api::GroupResource { group: "coordination.k8s.io".into(), resource: "leases".into() };
        Status::conflict(&resource, &fence.name, "the writer no longer holds its leader election lease")
    };
    let cache = core.cache_of("coordination.k8s.io", "v1", "leases").ok_or_else(Status::no_such_resource)?;
    let cached = if fresh { None } else { cache.get(&fence.namespace, &fence.name) };
    let found = match cached {
        Some(found) => Some(found),
        None => core.storage.read(&cache, &fence.namespace, &fence.name).await?,
    };
    let found = found.ok_or_else(lost)?;
    let (lease, _) = split(&found.json.bytes(), &[])?;
    let transitions = lease.at("/spec/leaseTransitions").and_then(serde_json::Value::as_i64).unwrap_or(0);
    if text(&lease, "/spec/holderIdentity") != fence.holder || transitions != fence.transitions {
        return Err(lost());
    }
    let key = core.storage.key(&cache.location, &fence.namespace, &fence.name);
    Ok(TxnExtras { compare: vec![Compare::mod_revision(key, Revision(found.revision))], ops: Vec::new() })
}

/// Fails unless a fresh read of the Lease shows that the writer is the leader.
pub(crate) async fn check(core: &Core, fence: &Fence) -> Result<(), Status> {
    txn_extras(core, Some(fence), true).await.map(drop)
}
