//! Charges resource quotas in the write's own transaction, so that concurrent writers cannot exceed them.
//!
//! On each server, the writes that consume quota in a namespace are serialized, and each starts from the
//! usage that the previous write recorded. Across servers, the transaction compares the revisions of the
//! ResourceQuotas, and the server that loses a race rereads them. Usage is never released here; the quota
//! controller recalculates it.

use std::{collections::HashMap, sync::Arc};

use api::{
    Status, meta,
    pointer::text,
    quota::{Amounts, Charge, ExtendedResources, Quota, requesting_pod},
};
use serde_json::Value;
use store_client::{Compare, Op, Revision};

use super::Core;
use crate::{
    admission::Lookup,
    limits,
    storage::{Cache, Outcome, TxnExtras, codec},
    tree::set,
};

const DEVICES: &str = "resource.k8s.io";
const CLASSES: &str = "deviceclasses";
const CLAIMS: &str = "resourceclaims";

/// The quotas most recently written by this server, which its cache may not reflect yet.
#[derive(Default)]
pub(crate) struct Ledgers {
    by_namespace: parking_lot::Mutex<HashMap<String, Ledger>>,
}

type Ledger = Arc<tokio::sync::Mutex<HashMap<String, CachedQuota>>>;

/// A ResourceQuota cached at a specific revision.
#[derive(Clone)]
struct CachedQuota {
    revision: i64,
    object: Value,
}

impl Ledgers {
    fn of(&self, namespace: &str) -> Ledger {
        let mut all = self.by_namespace.lock();
        if all.len() >= limits::QUOTA_LEDGERS_MAX {
            // Evict the entries that no request is using. By now, the watch cache reflects the writes that
            // they record.
            all.retain(|_, ledger| Arc::strong_count(ledger) > 1);
        }
        Arc::clone(all.entry(namespace.to_owned()).or_default())
    }
}

/// Performs a write together with its quota charge. `refuse` builds the error for an exceeded quota. `write`
/// receives the conditions and operations to add to its transaction.
pub(super) async fn write_with_charge<F>(
    core: &Core,
    namespace: &str,
    charge: &Charge<'_>,
    dry_run: bool,
    refuse: impl Fn(&str) -> Status,
    write: impl Fn(TxnExtras) -> F,
) -> Result<Outcome, Status>
where
    F: Future<Output = Result<Outcome, Status>> + Send,
{
    if namespace.is_empty() || !charge.is_due() {
        return write(TxnExtras::default()).await;
    }
    let cache = core.cache_of("", "v1", "resourcequotas").ok_or_else(Status::no_such_resource)?;
    // A reloading cache is empty, which would look like having no quotas.
    cache.wait_filled(limits::CACHE_FILL_MAX).await?;
    let is_claim = charge.resource.group == DEVICES && charge.resource.resource == CLAIMS;
    // A write that no quota limits does not wait for the others.
    let is_limited = cache.snapshot(core.storage.applied_revision()).in_namespace(namespace).any(|quota| {
        is_claim || quota.tree().ok().is_none_or(|quota| Quota::of(&quota).limits(charge.resource))
    });
    if !is_limited {
        return write(TxnExtras::default()).await;
    }
    let ledger = core.ledgers.of(namespace);
    let mut known = ledger.lock().await;
    let mut compared: Option<Vec<i64>> = None;
    for attempt in 0..limits::QUOTA_ATTEMPTS_MAX {
        let quotas = read(core, &cache, namespace, &mut known, attempt > 0).await?;
        let revisions: Vec<i64> = quotas.iter().map(|quota| quota.revision).collect();
        if compared.as_ref() == Some(&revisions) {
            // The ResourceQuotas are unchanged, so the transaction failed on one of its other conditions.
            return Ok(Outcome::SideConflict);
        }
        let extended = match is_claim && charge.old.is_none() {
            true => Box::pin(extended_usage(core, namespace, &quotas, charge)).await?,
            false => Amounts::default(),
        };
        let costs = match costs(&quotas, charge, &extended) {
            Ok(costs) => costs,
            // Cached usage may be outdated. Retry with a fresh read before rejecting.
            Err(_) if attempt == 0 => continue,
            Err(why) => return Err(refuse(&why.0)),
        };
        let (side, changed) = txn_extras(core, &cache, namespace, quotas, costs)?;
        match write(side).await? {
            Outcome::SideConflict => compared = Some(revisions),
            Outcome::Done { revision, stored } => {
                if !dry_run {
                    let new = |(name, object)| (name, CachedQuota { revision, object });
                    known.extend(changed.into_iter().map(new));
                }
                return Ok(Outcome::Done { revision, stored });
            }
            Outcome::Conflict(found) => return Ok(Outcome::Conflict(found)),
        }
    }
    Ok(Outcome::SideConflict)
}

/// Returns how much a new ResourceClaim adds to the usage of extended resources.
async fn extended_usage(
    core: &Core,
    namespace: &str,
    quotas: &[CachedQuota],
    charge: &Charge<'_>,
) -> Result<Amounts, Status> {
    let quotas: Vec<Quota> = quotas.iter().map(|quota| Quota::of(&quota.object)).collect();
    // These caches are loaded on first use, and are empty until then.
    for plural in [CLASSES, CLAIMS] {
        let cache = core.cache_of(DEVICES, "v1", plural).ok_or_else(Status::no_such_resource)?;
        cache.wait_filled(limits::CACHE_FILL_MAX).await?;
    }
    let classes = Lookup::list(core, DEVICES, CLASSES, "");
    let classes = classes.iter().map(|class| class.tree()).collect::<Result<Vec<_>, _>>()?;
    let resources = ExtendedResources::limited_by(&quotas, &classes);
    let (mut pods, mut claims) = (Vec::new(), Vec::new());
    if !resources.is_empty()
        && let Some(owner) = requesting_pod(charge.new)
        && let Some(pod) = Lookup::find(core, "", "pods", namespace, text(owner, "/name")).await?
    {
        pods.push(pod.tree()?);
        // Any user can mark a claim as a pod's, so all such claims share the amount that the pod was charged.
        for other in Lookup::list(core, DEVICES, CLAIMS, namespace) {
            let other = other.tree()?;
            let is_sibling = requesting_pod(&other).is_some_and(|of| of["uid"] == owner["uid"]);
            if is_sibling && meta::name(&other) != meta::name(charge.new) {
                claims.push(other);
            }
        }
    }
    let before = resources.measure(&pods, &claims, charge.now);
    claims.push(charge.new.clone());
    Ok(resources.measure(&pods, &claims, charge.now).saturating_sub(&before))
}

/// Returns each quota's usage after the write, or `None` for quotas that it does not affect.
fn costs(
    quotas: &[CachedQuota],
    charge: &Charge<'_>,
    extended: &Amounts,
) -> Result<Vec<Option<Amounts>>, api::Invalid> {
    quotas.iter().map(|quota| Quota::of(&quota.object).charge(charge, extended)).collect()
}

/// Reads a namespace's quotas from the cache and this server's newer writes, or from the store if `fresh` is
/// set.
async fn read(
    core: &Core,
    cache: &Cache,
    namespace: &str,
    known: &mut HashMap<String, CachedQuota>,
    fresh: bool,
) -> Result<Vec<CachedQuota>, Status> {
    let cached: Vec<_> =
        cache.snapshot(core.storage.applied_revision()).in_namespace(namespace).cloned().collect();
    known.retain(|name, known| cached.iter().any(|c| c.name == *name && c.revision < known.revision));
    let mut quotas = Vec::with_capacity(cached.len());
    for quota in cached {
        if fresh {
            known.remove(&quota.name);
            if let Some(found) = core.storage.read(cache, namespace, &quota.name).await? {
                quotas.push(CachedQuota { revision: found.revision, object: found.tree()? });
            }
        } else if let Some(newer) = known.get(&quota.name) {
            quotas.push(newer.clone());
        } else {
            quotas.push(CachedQuota { revision: quota.revision, object: quota.tree()? });
        }
    }
    Ok(quotas)
}

/// Returns the transaction operations that update the charged quotas, and the updated quota objects by name.
/// The transaction compares the revisions of all quotas in the namespace, because a concurrent change could
/// make any of them apply to this write.
fn txn_extras(
    core: &Core,
    cache: &Cache,
    namespace: &str,
    quotas: Vec<CachedQuota>,
    costs: Vec<Option<Amounts>>,
) -> Result<(TxnExtras, Vec<(String, Value)>), Status> {
    let (mut side, mut changed) = (TxnExtras::default(), Vec::new());
    for (CachedQuota { revision, mut object }, used) in quotas.into_iter().zip(costs) {
        let name = meta::name(&object).to_owned();
        let key = core.storage.key(&cache.location, namespace, &name);
        side.compare.push(Compare::mod_revision(key.clone(), Revision(revision)));
        let Some(used) = used else { continue };
        set(&mut object, &["status", "used"], used.to_value());
        side.ops.push(Op::put(key, codec::encode(&object)?));
        changed.push((name, object));
    }
    Ok((side, changed))
}
