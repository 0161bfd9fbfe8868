//! The nodes of a large cluster renew hundreds of Leases a second. One by one, each renewal would have a Raft append, an fsync and a
//! message to the watchers of its own. So they wait for the next tick of one clock, and share these.

use api::identity;

use super::Core;
use crate::{Resource, contract::Caller, limits};

/// Waits for the tick if this is a heartbeat in a large cluster.
pub(super) async fn gather(core: &Core, caller: &Caller, row: &Resource) {
    let is_heartbeat = row.plural == "leases"
        && row.group == "coordination.k8s.io"
        && identity::node_of(&caller.user, &caller.groups).is_some();
    if is_heartbeat
        && core.cache(row).is_ok_and(|cache| cache.snapshot(0).len() >= limits::HEARTBEAT_LEASES_MIN)
    {
        tokio::time::sleep(core.until_tick(limits::HEARTBEAT_TICK, 0)).await;
    }
}
