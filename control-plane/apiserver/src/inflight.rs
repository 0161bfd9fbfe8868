//! Maps users to tenants, and limits the work that [`crate::flow_control`] cannot count: requests that
//! are still being read, lists that are still being sent, open watches, and historical reads.

use std::sync::Arc;

use api::{Status, identity, objects::Scope};
use bytes::Bytes;
use fair_share::{Budget, Limits, Permit, Share, Tenant};
use http_body::Frame;
use registry::{Caller, Conversion, Encoded, ListOptions, Registry};

use crate::{
    authn::{Identity, MASTERS},
    limits,
};

/// Concurrency budgets shared by all of the server's routes.
#[derive(Debug)]
pub struct Inflight {
    messages: Budget,
    past_reads: Budget,
    exact_lists: Budget,
    converted_lists: Budget,
    webhook_lists: Budget,
    held_bytes: Budget,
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
            exact_lists: Budget::fair(limits::EXACT_LISTS_MAX),
            converted_lists: Budget::fair(limits::CONVERTED_LISTS_MAX),
            webhook_lists: Budget::fair(limits::CONVERTED_LISTS_MAX),
            held_bytes: budget(
                limits::HELD_BYTES_MAX / 3 * 2,
                limits::HELD_BYTES_MAX / 3,
                limits::HELD_BYTES_GUARANTEED,
            ),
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

    /// Waits for a permit to hold while a list is read, if it may have to be converted, or copied from the store.
    pub async fn enter_list(
        &self,
        requester: &Identity,
        options: &ListOptions,
        converter: Option<Converter>,
    ) -> Result<Option<Permit>, Status> {
        let has_version = !matches!(options.resource_version.as_str(), "" | "0");
        let is_exact = match options.resource_version_match.as_str() {
            _ if !options.continue_token.is_empty() => true,
            "" => has_version && options.limit > 0,
            other => other == "Exact",
        };
        if !(is_exact || converter.is_some()) || is_trusted(requester) {
            return Ok(None);
        }
        // A slow conversion webhook must not block the lists that do not need one.
        let budget = match converter {
            Some(Converter::Webhook) => &self.webhook_lists,
            Some(Converter::Server) => &self.converted_lists,
            None => &self.exact_lists,
        };
        Box::pin(wait(budget, &requester.caller)).await.map(Some)
    }

    /// Starts accounting for a request body that is about to arrive.
    pub fn upload(&self, requester: &Identity) -> Upload {
        let account = (!is_trusted(requester)).then(|| (self.held_bytes.clone(), tenant(&requester.caller)));
        Upload { account, uncharged: 0, permits: Vec::new() }
    }

    /// Charges the bytes of a list that stay in memory until the client has read them. Fails with 429 beyond
    /// the tenant's share.
    pub fn hold_list(&self, requester: &Identity, bytes: usize) -> Result<Option<Permit>, Status> {
        if bytes <= limits::HELD_BYTES_FREE || is_trusted(requester) {
            return Ok(None);
        }
        let bytes = bytes.min(limits::HELD_LIST_BYTES_MAX);
        let permit = self.held_bytes.try_acquire_many(&tenant(&requester.caller), bytes);
        permit.map(Some).ok_or_else(too_many_requests_error)
    }

    /// Acquires a permit to hold while a watch is open. A watch with many bytes of selectors and other options
    /// counts as several.
    pub fn enter_watch(&self, requester: &Identity, option_bytes: usize) -> Result<Option<Permit>, Status> {
        if is_trusted(requester) {
            return Ok(None);
        }
        let (budget, free_bytes) = match identity::service_account_of(&requester.caller.user) {
            Some(("kube-system", _)) => (&self.system_watches, 0),
            None if requester.node().is_some() => (&self.node_watches, limits::NODE_WATCH_OPTION_BYTES_FREE),
            Some(_) | None => (&self.tenant_watches, 0),
        };
        let weight = 1 + option_bytes.saturating_sub(free_bytes) / limits::WATCH_OPTION_BYTES;
        let permit = budget.try_acquire_many(&tenant(&requester.caller), weight);
        permit.map(Some).ok_or_else(|| Status::too_many_requests("too many watches", limits::RETRY_AFTER_S))
    }

    /// Acquires a permit to hold while a gRPC watch stream is open, even if it has no watches.
    pub fn enter_watch_stream(&self, requester: &Identity) -> Result<Option<Permit>, Status> {
        self.enter_watch(requester, (limits::GRPC_WATCH_STREAM_WEIGHT - 1) * limits::WATCH_OPTION_BYTES)
    }
}

/// The memory of an unfinished request body, which is charged to its tenant until this is dropped.
pub struct Upload {
    account: Option<(Budget, Tenant)>,
    uncharged: usize,
    permits: Vec<Permit>,
}

impl Upload {
    /// Accounts for a frame that has arrived. Fails with 429 beyond the tenant's share.
    pub fn add(&mut self, frame: &Frame<Bytes>) -> Result<(), Status> {
        self.uncharged += frame.data_ref().map_or(0, Bytes::len);
        if let Some((budget, tenant)) = &self.account
            && self.uncharged > limits::HELD_BYTES_FREE
        {
            let permit = budget.try_acquire_many(tenant, std::mem::take(&mut self.uncharged));
            self.permits.push(permit.ok_or_else(too_many_requests_error)?);
        }
        Ok(())
    }
}

/// The component that converts the items of a list from the storage version.
#[derive(Clone, Copy, Debug)]
pub enum Converter {
    /// This API server.
    Server,
    /// A CRD's conversion webhook.
    Webhook,
}

/// Returns the converter of a list, or `None` if the list is in the storage version.
pub fn converter(registry: &Registry, scope: &Scope) -> Option<Converter> {
    let catalog = registry.catalog();
    let row = catalog.get(&scope.resource)?;
    let is_converted = row.location.as_ref()?.kind.api_version() != row.api_version();
    let uses_webhook = matches!(row.conversion, Conversion::Webhook(_));
    is_converted.then_some(if uses_webhook { Converter::Webhook } else { Converter::Server })
}

/// Returns the size of the items that were converted or read from the store for one list, and that no cache has.
pub fn unshared_bytes(items: &[Arc<Encoded>]) -> usize {
    items.iter().filter(|item| Arc::strong_count(item) == 1).map(|item| item.json.len()).sum()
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
        let node = Identity::new("system:node:n1", &["system:nodes"]);
        for (bytes, expected) in [(1 << 10, limits::WATCHES_PER_NODE_MAX), (64 << 10, 16)] {
            let held: Vec<_> = std::iter::from_fn(|| inflight.enter_watch(&node, bytes).ok()).collect();
            assert_eq!(held.len(), expected, "{bytes}");
        }
    }

    #[test]
    fn a_watch_stream_counts_as_several_watches() {
        let (inflight, user) = (Inflight::default(), Identity::new("ann", &[]));
        let held: Vec<_> = std::iter::from_fn(|| inflight.enter_watch_stream(&user).ok()).collect();
        assert!((9_000..11_000).contains(&held.len()), "{}", held.len());
    }

    #[test]
    fn unsent_copies_are_bounded_and_leave_room_for_a_list_of_any_size() {
        let (inflight, ann, bob) =
            (Inflight::default(), Identity::new("ann", &[]), Identity::new("bob", &[]));
        let held: Vec<_> = (0..100).map_while(|_| inflight.hold_list(&ann, 20 << 20).ok()).collect();
        assert_eq!(held.len(), 3);
        assert!(inflight.hold_list(&bob, usize::MAX).unwrap().is_some());
        let cached = Arc::new(Encoded::unstored("cached"));
        assert_eq!(unshared_bytes(&[Arc::clone(&cached), Arc::new(Encoded::unstored("copy"))]), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn only_lists_at_an_exact_version_take_turns() {
        let (inflight, user) = (Inflight::default(), Identity::new("ann", &[]));
        for (version, mode, limit, token, is_exact) in [
            ("7", "Exact", 0, "", true),
            ("7", "", 500, "", true),
            ("", "", 0, "next", true),
            ("", "NotOlderThan", 0, "next", true),
            ("0", "", 500, "", false),
            ("7", "NotOlderThan", 500, "", false),
            ("7", "", 0, "", false),
        ] {
            let options = ListOptions {
                resource_version: version.into(),
                resource_version_match: mode.into(),
                limit,
                continue_token: token.into(),
                ..ListOptions::default()
            };
            let mut held = Vec::new();
            for _ in 0..limits::EXACT_LISTS_MAX {
                held.push(inflight.enter_list(&user, &options, None).await);
            }
            assert_eq!(held.iter().any(Result::is_err), is_exact, "{options:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn converted_lists_take_turns_without_blocking_other_lists() {
        let (inflight, user) = (Inflight::default(), Identity::new("ann", &[]));
        let mut held = Vec::new();
        for converter in [Converter::Webhook, Converter::Server] {
            for _ in 0..limits::CONVERTED_LISTS_MAX {
                held.extend(inflight.enter_list(&user, &ListOptions::default(), Some(converter)).await.ok());
            }
        }
        assert_eq!(held.len(), 2 * 3);
        let page = ListOptions { continue_token: "next".into(), ..ListOptions::default() };
        assert!(inflight.enter_list(&user, &page, None).await.is_ok());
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
