//! Maps users to tenants, and limits the work that [`crate::flow_control`] cannot count: gRPC messages that
//! are still being read, open watches, and historical reads.

use api::{Status, identity};
use fair_share::{Budget, Limits, Permit, Share, Tenant};
use registry::Caller;

use crate::{
    authn::{Identity, MASTERS},
    limits,
};

/// Concurrency budgets shared by all of the server's routes.
#[derive(Debug)]
pub struct Inflight {
    messages: Budget,
    past_reads: Budget,
    // Nodes, system components and tenants have separate watch budgets, as they have separate priority
    // levels, so that tenants cannot starve cluster components.
    node_watches: Budget,
    system_watches: Budget,
    tenant_watches: Budget,
}

impl Default for Inflight {
    fn default() -> Self {
        // These concurrency limits reserve no capacity for administrators, who are exempt from them.
        let budget = |shared: usize, floor: usize, guaranteed: usize| {
            let share = Share::Fair { factor: 1, floor, guaranteed };
            Budget::new(Limits { capacity: shared + floor, share, reserve: 0 })
        };
        let watches = || budget(limits::WATCHES_MAX, limits::WATCHES_RESERVED, limits::WATCHES_GUARANTEED);
        Self {
            messages: budget(
                limits::GRPC_MESSAGES_MAX,
                limits::GRPC_MESSAGES_RESERVED,
                limits::GRPC_MESSAGES_GUARANTEED,
            ),
            past_reads: Budget::fair(limits::PAST_READS_MAX),
            node_watches: Budget::new(Limits::fixed(
                limits::WATCHES_OF_NODES_MAX,
                limits::WATCHES_PER_NODE_MAX,
            )),
            system_watches: watches(),
            tenant_watches: watches(),
        }
    }
}

impl Inflight {
    /// Acquires a permit to read a gRPC message. Priority and fairness cannot classify the message until it
    /// has been fully read.
    pub fn enter_message(&self, requester: &Identity) -> Result<Option<Permit>, Status> {
        if is_trusted(requester) {
            return Ok(None);
        }
        self.messages.try_acquire(&tenant(&requester.caller)).map(Some).ok_or_else(too_many_requests_error)
    }

    /// Waits for a permit for a historical read, which may scan a whole resource.
    pub async fn enter_past(&self, requester: &Identity) -> Result<Permit, Status> {
        wait(&self.past_reads, &requester.caller).await
    }

    /// Acquires a permit to hold while a watch is open. A watch with many bytes of selectors and other options
    /// counts as several, except for a node, whose selectors contain names that tenants choose.
    pub fn enter_watch(&self, requester: &Identity, option_bytes: usize) -> Result<Option<Permit>, Status> {
        if is_trusted(requester) {
            return Ok(None);
        }
        let weight = 1 + option_bytes / limits::WATCH_OPTION_BYTES;
        let (budget, weight) = match identity::service_account_of(&requester.caller.user) {
            Some(("kube-system", _)) => (&self.system_watches, weight),
            None if requester.node().is_some() => (&self.node_watches, 1),
            Some(_) | None => (&self.tenant_watches, weight),
        };
        let permit = budget.try_acquire_many(&tenant(&requester.caller), weight);
        permit.map(Some).ok_or_else(|| Status::too_many_requests("too many watches", limits::RETRY_AFTER_S))
    }
}

/// Returns the tenant that a user's requests count against in the shared concurrency limits.
pub fn tenant(caller: &Caller) -> Tenant {
    let name = identity::tenant_of(&caller.user).into();
    if is_administrator(caller) { Tenant::Administrator(name) } else { Tenant::Named(name) }
}

/// Acquires a permit from a budget. Fails with 429 on timeout.
pub async fn wait(budget: &Budget, caller: &Caller) -> Result<Permit, Status> {
    let tenant = tenant(caller);
    tokio::time::timeout(limits::BUDGET_WAIT_MAX, budget.acquire(&tenant))
        .await
        .map_err(|_| too_many_requests_error())
}

/// Returns a 429 status with a retry delay.
pub fn too_many_requests_error() -> Status {
    Status::too_many_requests("too many requests, please try again later", limits::RETRY_AFTER_S)
}

const CONTROL_PLANE: [&str; 3] =
    ["system:kube-scheduler", "system:kube-controller-manager", "system:apiserver"];

/// Whether the user is exempt from memory limits. Administrators and control plane components are exempt,
/// because their privileges already let them do more harm than exhausting memory.
pub fn is_trusted(requester: &Identity) -> bool {
    is_administrator(&requester.caller)
}

fn is_administrator(caller: &Caller) -> bool {
    caller.groups.iter().any(|group| group == MASTERS || group == identity::PLUGINS)
        || CONTROL_PLANE.contains(&caller.user.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_cannot_take_the_watches_of_others() {
        let inflight = Inflight::default();
        let account = |name: &str| Identity::new(&format!("system:serviceaccount:{name}"), &[]);
        let node = |name: &str| Identity::new(&format!("system:node:{name}"), &["system:nodes"]);
        let fill = |requester: Identity| -> Vec<_> {
            (0..limits::WATCHES_MAX).map_while(|_| inflight.enter_watch(&requester, 0).ok()).collect()
        };
        let first = fill(account("a:one"));
        assert_eq!(first.len(), limits::WATCHES_MAX / 2);
        assert_eq!(inflight.enter_watch(&account("a:two"), 0).unwrap_err().code, 429);
        let second = fill(Identity::new("ann", &[]));
        assert_eq!(second.len(), first.len() / 2);
        let crowd: Vec<_> = (0..100).map(|number| fill(account(&format!("ns{number}:one")))).collect();
        assert!(crowd.iter().all(|held| held.len() >= limits::WATCHES_GUARANTEED));
        assert_eq!(fill(account("b:one")).len(), limits::WATCHES_GUARANTEED);
        let third = fill(node("n1"));
        assert_eq!(third.len(), limits::WATCHES_PER_NODE_MAX);
        for requester in [node("n2"), account("kube-system:dns"), Identity::new("root", &[MASTERS])] {
            assert!(inflight.enter_watch(&requester, 0).is_ok());
        }
        drop(first);
        assert!(inflight.enter_watch(&account("a:two"), 0).is_ok());
    }

    #[test]
    fn a_watch_with_large_selectors_counts_as_many() {
        let (inflight, user) = (Inflight::default(), Identity::new("ann", &[]));
        let held: Vec<_> = std::iter::from_fn(|| inflight.enter_watch(&user, 64 << 10).ok()).collect();
        assert!((100..1_000).contains(&held.len()), "{}", held.len());
    }

    #[test]
    fn messages_that_are_never_complete_are_bounded() {
        let inflight = Inflight::default();
        let node = Identity::new("system:node:n1", &["system:nodes"]);
        let held: Vec<_> =
            (0..limits::GRPC_MESSAGES_MAX).map_while(|_| inflight.enter_message(&node).ok()).collect();
        assert_eq!(held.len(), limits::GRPC_MESSAGES_MAX / 2);
        assert!(inflight.enter_message(&Identity::new("ann", &[])).is_ok());
        assert!(inflight.enter_message(&Identity::new("system:kube-scheduler", &[])).is_ok());
    }
}
