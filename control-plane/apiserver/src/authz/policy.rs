//! Keeps the RBAC policy in sync with the stored roles and bindings.

use api::{GroupVersionResource, objects::Scope};
use futures::StreamExt;
use registry::{Event, EventKind, Registry, WatchOptions};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Authorizer, rbac::Policy};

const GROUP: &str = "rbac.authorization.k8s.io";

#[derive(Clone, Copy, Debug)]
enum Source {
    Role { namespaced: bool },
    Binding { namespaced: bool },
}

const SOURCES: [(&str, Source); 4] = [
    ("clusterroles", Source::Role { namespaced: false }),
    ("roles", Source::Role { namespaced: true }),
    ("clusterrolebindings", Source::Binding { namespaced: false }),
    ("rolebindings", Source::Binding { namespaced: true }),
];

/// Watches the four RBAC resources until `shutdown`. `filled` counts those that have completed their initial
/// sync.
pub async fn follow(
    registry: Registry,
    authorizer: Authorizer,
    filled: watch::Sender<usize>,
    shutdown: CancellationToken,
) {
    let each = SOURCES.map(|(resource, source)| {
        let (registry, authorizer, filled) = (registry.clone(), authorizer.clone(), filled.clone());
        async move {
            let (mut was_filled, mut backoff) = (false, retry::FAILOVER.backoff());
            loop {
                let mut complete = false;
                let done = || {
                    if was_filled {
                        authorizer.behind.send_modify(|n| *n -= 1);
                    } else {
                        filled.send_modify(|n| *n += 1);
                    }
                };
                if let Err(error) =
                    list_and_watch(&registry, &authorizer, resource, source, &mut complete, done).await
                {
                    tracing::debug!(resource, %error, "RBAC watch ended");
                }
                if complete {
                    was_filled = true;
                    backoff.reset();
                    authorizer.behind.send_modify(|n| *n += 1);
                }
                backoff.wait().await;
            }
        }
    });
    tokio::select! {
        () = shutdown.cancelled() => {}
        _ = futures::future::join_all(each) => {}
    }
}

/// The number of watched RBAC resources. [`follow`] reports this count once all of them have synced.
pub const FILLED: usize = SOURCES.len();

/// Waits until the policy reflects every earlier write of a role or binding, through any server.
pub(super) async fn catch_up(authorizer: &Authorizer) -> Result<(), api::Status> {
    let each = SOURCES.map(|(resource, _)| async move {
        let wanted =
            authorizer.registry.last_change(&GroupVersionResource::new(GROUP, "v1", resource)).await?;
        let mut applied = authorizer.applied.subscribe();
        // This wait cannot fail, because the authorizer owns the channel's sender.
        _ = applied.wait_for(|applied| applied.get(resource).is_some_and(|at| *at >= wanted)).await;
        Ok::<(), api::Status>(())
    });
    futures::future::try_join_all(each).await.map(drop)
}

async fn list_and_watch(
    registry: &Registry,
    authorizer: &Authorizer,
    resource: &'static str,
    source: Source,
    complete: &mut bool,
    done: impl Fn(),
) -> Result<(), api::Status> {
    let scope =
        Scope { resource: GroupVersionResource::new(GROUP, "v1", resource), namespace: String::new() };
    let options = WatchOptions { send_initial_events: true, bookmarks: true, ..WatchOptions::default() };
    let mut events = registry.watch(&scope, &options).await?;
    let mut initial = Some(Vec::new());
    while let Some(event) = events.next().await {
        let event = event?;
        let revision = event.revision;
        match (&mut initial, event.kind) {
            (Some(all), EventKind::InitialEventsEnd) => {
                let all = std::mem::take(all);
                authorizer.change(|policy| {
                    source.clear(policy);
                    all.iter().for_each(|event| source.apply(policy, event));
                });
                initial = None;
                if !std::mem::replace(complete, true) {
                    done();
                }
            }
            (_, EventKind::Bookmark | EventKind::InitialEventsEnd) => {}
            (Some(all), _) => all.push(event),
            (None, _) => authorizer.change(|policy| source.apply(policy, &event)),
        }
        if initial.is_none() {
            authorizer.applied.send_modify(|applied| _ = applied.insert(resource, revision));
        }
    }
    Ok(())
}

impl Source {
    fn clear(self, policy: &mut Policy) {
        match self {
            Self::Role { namespaced } => policy.clear_roles(namespaced),
            Self::Binding { namespaced } => policy.clear_bindings(namespaced),
        }
    }

    fn apply(self, policy: &mut Policy, event: &Event) {
        let Some(object) = &event.object else { return };
        let gone = event.kind == EventKind::Deleted;
        match self {
            Self::Role { .. } => match decode(&object.json.bytes()).filter(|_| !gone) {
                Some(role) => policy.put_role(role),
                None => policy.remove_role(&object.namespace, &object.name),
            },
            Self::Binding { .. } => match decode(&object.json.bytes()).filter(|_| !gone) {
                Some(binding) => policy.put_binding(binding),
                None => policy.remove_binding(&object.namespace, &object.name),
            },
        }
    }
}

/// Decodes a role or binding. An object that fails to decode grants nothing.
fn decode<T: DeserializeOwned>(json: &[u8]) -> Option<T> {
    api::json::trusted::from_slice(json)
        .inspect_err(|error| tracing::warn!(%error, "failed to decode an RBAC object"))
        .ok()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::{
        sync::{
            Arc,
            atomic::{AtomicBool, Ordering},
        },
        time::Duration,
    };

    use async_trait::async_trait;
    use store_client::{
        Error, Kv, Lease, LeaseId, Range, RangeResult, Revision, Txn, TxnResult, Watch, WatchStream,
        memory::MemoryKv,
    };

    use super::*;
    use crate::authn::revocation::Revocations;

    /// A store that can lose its quorum.
    pub(crate) struct Link {
        pub(crate) kv: MemoryKv,
        pub(crate) is_cut: Arc<AtomicBool>,
    }

    #[async_trait]
    impl Kv for Link {
        async fn range(&self, range: Range) -> Result<RangeResult, Error> {
            self.kv.range(range).await
        }

        async fn txn(&self, txn: Txn) -> Result<TxnResult, Error> {
            self.kv.txn(txn).await
        }

        async fn watch(&self, request: Watch) -> Result<WatchStream, Error> {
            self.kv.watch(request).await
        }

        async fn read_revision(&self) -> Result<Revision, Error> {
            if self.is_cut.load(Ordering::SeqCst) {
                return Err(Error::Unavailable("no quorum".into()));
            }
            self.kv.read_revision().await
        }

        async fn lease_grant(&self, id: LeaseId, ttl_s: i64) -> Result<Lease, Error> {
            self.kv.lease_grant(id, ttl_s).await
        }

        async fn lease_revoke(&self, id: LeaseId) -> Result<Revision, Error> {
            self.kv.lease_revoke(id).await
        }

        async fn lease_keep_alive(&self, id: LeaseId) -> Result<Lease, Error> {
            self.kv.lease_keep_alive(id).await
        }

        async fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<Lease, Error> {
            self.kv.lease_time_to_live(id, keys).await
        }

        async fn compact(&self, revision: Revision) -> Result<(), Error> {
            self.kv.compact(revision).await
        }
    }

    #[tokio::test]
    async fn a_stale_server_has_outdated_rules_until_it_reloads_them() {
        let (is_cut, shutdown) = (Arc::new(AtomicBool::new(false)), CancellationToken::new());
        let link = Arc::new(Link { kv: MemoryKv::new(), is_cut: Arc::clone(&is_cut) });
        let registry = Registry::start(link, registry::Options::default(), shutdown.clone()).await.unwrap();
        let authorizer = Authorizer::new(registry.clone(), Revocations::default());
        let (filled, mut count) = watch::channel(0);
        tokio::spawn(follow(registry.clone(), authorizer.clone(), filled, shutdown.clone()));
        _ = count.wait_for(|count| *count == FILLED).await;
        assert!(!authorizer.is_behind());
        is_cut.store(true, Ordering::SeqCst);
        registry.wait_until(|now| now.is_stale).await;
        let mut behind = authorizer.behind.subscribe();
        let all_lost = async { behind.wait_for(|behind| *behind == FILLED).await.is_ok() };
        assert!(tokio::time::timeout(Duration::from_secs(60), all_lost).await.unwrap());
        assert!(authorizer.is_behind());
        is_cut.store(false, Ordering::SeqCst);
        registry.wait_until(|now| !now.is_stale).await;
        tokio::time::timeout(Duration::from_secs(60), authorizer.caught_up()).await.unwrap();
        assert_eq!(*count.borrow(), FILLED);
        shutdown.cancel();
    }

    #[tokio::test]
    async fn catching_up_waits_for_writes_through_other_servers() {
        let (kv, shutdown) = (Arc::new(MemoryKv::new()), CancellationToken::new());
        let start = || Registry::start(kv.clone(), registry::Options::default(), shutdown.clone());
        let (here, there) = (start().await.unwrap(), start().await.unwrap());
        let authorizer = Authorizer::new(here.clone(), Revocations::default());
        tokio::spawn(follow(here, authorizer.clone(), watch::Sender::new(0), shutdown.clone()));
        there.ready().await.unwrap();
        let roles = GroupVersionResource::new(GROUP, "v1", "clusterroles");
        let (target, admin) =
            (api::objects::Target::new(roles, "", "r"), registry::Caller::new("admin", &[]));
        let reference = super::super::rbac::RoleRef { kind: "ClusterRole".into(), name: "r".into() };
        let exists = async || {
            tokio::time::timeout(Duration::from_secs(30), catch_up(&authorizer)).await.unwrap().unwrap();
            authorizer.read(|policy| policy.resolve_role_rules(&reference, "").is_some())
        };
        assert!(!exists().await);
        there.update(&admin, &target, serde_json::json!({}), &Default::default()).await.unwrap();
        assert!(exists().await);
        there.delete(&admin, &target, serde_json::Value::Null, &Default::default()).await.unwrap();
        assert!(!exists().await);
        shutdown.cancel();
    }
}
