//! How many gRPC messages are being read at once. What a message asks for is known only when it is complete, so [`crate::flow_control`] cannot
//! count it before. And how many watches are open, which hold no seat there. A full pool answers 429 at once; nobody waits here.

use std::{collections::HashMap, sync::Arc};

use api::{Status, identity::service_account_of};
use parking_lot::Mutex;

use crate::{
    authn::{Identity, MASTERS},
    limits,
};

#[derive(Debug)]
struct Pool {
    limit: usize,
    share: Share,
    state: Mutex<Occupancy>,
}

/// How many places one user may hold.
#[derive(Clone, Copy, Debug)]
enum Share {
    /// This many.
    Fixed(usize),
    /// As many as are still free, so each greedy user leaves half of what it found. The `reserved` places do not count as free: they are
    /// for users who hold fewer than `guaranteed`.
    Fair { reserved: usize, guaranteed: usize },
}

#[derive(Debug, Default)]
struct Occupancy {
    total: usize,
    by_user: HashMap<String, usize>,
}

impl Pool {
    fn new(limit: usize) -> Arc<Self> {
        Self::with_share(limit, Share::Fixed(limit.div_ceil(limits::USER_SHARE)))
    }

    fn with_share(limit: usize, share: Share) -> Arc<Self> {
        Arc::new(Self { limit, share, state: Mutex::default() })
    }

    fn enter(self: &Arc<Self>, user: &str) -> Option<Slot> {
        let mut state = self.state.lock();
        let mine = state.by_user.get(user).copied().unwrap_or(0);
        let free = self.limit - state.total;
        let share = match self.share {
            Share::Fixed(share) => share,
            Share::Fair { reserved, guaranteed } => free.saturating_sub(reserved).max(guaranteed),
        };
        if free == 0 || mine >= share {
            return None;
        }
        state.total += 1;
        *state.by_user.entry(user.to_owned()).or_default() += 1;
        Some(Slot { pool: Arc::clone(self), user: user.to_owned() })
    }
}

/// A place in a pool, given back when dropped.
#[derive(Debug)]
pub struct Slot {
    pool: Arc<Pool>,
    user: String,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = self.pool.state.lock();
        state.total -= 1;
        if let Some(mine) = state.by_user.get_mut(&self.user) {
            *mine -= 1;
            if *mine == 0 {
                state.by_user.remove(&self.user);
            }
        }
    }
}

/// The messages that are being read, and the open watches.
#[derive(Debug)]
pub struct Inflight {
    messages: Arc<Pool>,
    streams: Arc<Pool>,
    // Apart, like their priority levels, so that tenants cannot take the places of what runs the cluster.
    node_watches: Arc<Pool>,
    system_watches: Arc<Pool>,
    tenant_watches: Arc<Pool>,
}

impl Default for Inflight {
    fn default() -> Self {
        let fair = Share::Fair { reserved: limits::WATCHES_RESERVED, guaranteed: limits::WATCHES_GUARANTEED };
        let watches = || Pool::with_share(limits::WATCHES_MAX + limits::WATCHES_RESERVED, fair);
        Self {
            messages: Pool::new(limits::GRPC_MESSAGES_MAX),
            streams: Pool::new(limits::SERVICE_STREAMS_MAX),
            node_watches: Pool::with_share(
                limits::WATCHES_OF_NODES_MAX,
                Share::Fixed(limits::WATCHES_PER_NODE_MAX),
            ),
            system_watches: watches(),
            tenant_watches: watches(),
        }
    }
}

impl Inflight {
    /// Takes a place for a message while it is read: what it asks for is known only then.
    pub fn enter_message(&self, who: &Identity) -> Result<Option<Slot>, Status> {
        if is_trusted(who) {
            return Ok(None);
        }
        self.messages.enter(&who.caller.user).map(Some).ok_or_else(refused)
    }

    /// Takes a place for the lasting answer of a service.
    pub fn enter_stream(&self, who: &Identity) -> Result<Slot, Status> {
        self.streams.enter(&who.caller.user).ok_or_else(refused)
    }

    /// Takes a place for a watch while it is open.
    pub fn enter_watch(&self, who: &Identity) -> Result<Option<Slot>, Status> {
        if is_trusted(who) {
            return Ok(None);
        }
        let user = who.caller.user.as_str();
        let slot = match service_account_of(user) {
            Some(("kube-system", _)) => self.system_watches.enter(user),
            // Whoever has a namespace can make any number of accounts in it.
            Some((namespace, _)) => self.tenant_watches.enter(&format!("system:serviceaccounts:{namespace}")),
            None if who.node().is_some() => self.node_watches.enter(user),
            None => self.tenant_watches.enter(user),
        };
        slot.map(Some).ok_or_else(|| Status::too_many_requests("too many watches", limits::RETRY_AFTER_S))
    }
}

/// 429, with the time after which the client may try again.
pub fn refused() -> Status {
    Status::too_many_requests("too many requests, please try again later", limits::RETRY_AFTER_S)
}

const CONTROL_PLANE: [&str; 3] =
    ["system:kube-scheduler", "system:kube-controller-manager", "system:apiserver"];

/// Whether somebody could do more harm than to use up memory.
pub fn is_trusted(who: &Identity) -> bool {
    who.is_in(MASTERS)
        || who.is_in(api::identity::PLUGINS)
        || CONTROL_PLANE.contains(&who.caller.user.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_cannot_take_the_watches_of_others() {
        let inflight = Inflight::default();
        let account = |name: &str| Identity::new(&format!("system:serviceaccount:{name}"), &[]);
        let node = |name: &str| Identity::new(&format!("system:node:{name}"), &["system:nodes"]);
        let fill = |who: Identity| -> Vec<_> {
            (0..limits::WATCHES_MAX).map_while(|_| inflight.enter_watch(&who).ok()).collect()
        };
        let first = fill(account("a:one"));
        assert_eq!(first.len(), limits::WATCHES_MAX / 2);
        assert_eq!(inflight.enter_watch(&account("a:two")).unwrap_err().code, 429);
        let second = fill(Identity::new("ann", &[]));
        assert_eq!(second.len(), first.len() / 2);
        let crowd: Vec<_> = (0..100).map(|number| fill(account(&format!("ns{number}:one")))).collect();
        assert!(crowd.iter().all(|held| held.len() >= limits::WATCHES_GUARANTEED));
        assert_eq!(fill(account("b:one")).len(), limits::WATCHES_GUARANTEED);
        let third = fill(node("n1"));
        assert_eq!(third.len(), limits::WATCHES_PER_NODE_MAX);
        for who in [node("n2"), account("kube-system:dns"), Identity::new("root", &[MASTERS])] {
            assert!(inflight.enter_watch(&who).is_ok());
        }
        drop(first);
        assert!(inflight.enter_watch(&account("a:two")).is_ok());
    }

    #[test]
    fn the_guaranteed_places_end_at_the_limit() {
        let pool = Pool::with_share(10, Share::Fair { reserved: 4, guaranteed: 2 });
        let held: Vec<_> = (0..20).map_while(|user| pool.enter(&user.to_string())).collect();
        assert_eq!(held.len(), 10);
    }

    #[test]
    fn messages_that_are_never_complete_are_bounded() {
        let inflight = Inflight::default();
        let node = Identity::new("system:node:n1", &["system:nodes"]);
        let held: Vec<_> =
            (0..limits::GRPC_MESSAGES_MAX).map_while(|_| inflight.enter_message(&node).ok()).collect();
        assert_eq!(held.len(), limits::GRPC_MESSAGES_MAX / limits::USER_SHARE);
        assert!(inflight.enter_message(&Identity::new("ann", &[])).is_ok());
        assert!(inflight.enter_message(&Identity::new("system:kube-scheduler", &[])).is_ok());
    }
}
