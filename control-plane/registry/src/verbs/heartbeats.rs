//! Heartbeat batching. The nodes of a large cluster renew hundreds of Leases per second. Aligning renewals to
//! a common tick lets them share a Raft append, an fsync and a watch message.

use api::identity;

use super::Core;
use crate::{Resource, catalog::WriteRule, contract::Caller, limits};

/// In a large cluster, delays a node heartbeat until the next batching tick.
pub(super) async fn wait_for_batch(core: &Core, caller: &Caller, row: &Resource) {
    let is_heartbeat =
        row.has(WriteRule::Heartbeats) && identity::node_of(&caller.user, &caller.groups).is_some();
    if is_heartbeat
        && core.cache(row).is_ok_and(|cache| cache.snapshot(0).len() >= limits::HEARTBEAT_LEASES_MIN)
    {
        tokio::time::sleep(core.until_tick(limits::HEARTBEAT_TICK, 0)).await;
    }
}
