//! Charges resource quotas in the transaction of the write that costs them, so that no two writers overdraw one.
//!
//! On one server the writers of a namespace with quotas take turns, and each begins with what the one before it wrote.
//! Between servers the transaction decides: it compares the quotas' revisions, and who is beaten reads them again.
//! Nothing is given back here: the controller measures what became less.

use std::{collections::HashMap, sync::Arc};

use api::{
    Status,
    quota::{Amounts, Charge, Quota},
};
use serde_json::Value;
use store_client::{Compare, Op, Revision};

use super::Core;
use crate::{
    limits,
    storage::{Cache, Outcome, Side, codec},
    tree::set,
};

/// Quotas as this server wrote them last: its cache hears of that a moment later.
#[derive(Default)]
pub(crate) struct Ledgers {
    by_namespace: parking_lot::Mutex<HashMap<String, Ledger>>,
}

type Ledger = Arc<tokio::sync::Mutex<HashMap<String, CachedQuota>>>;

/// One quota at one revision.
#[derive(Clone)]
struct CachedQuota {
    revision: i64,
    object: Value,
}

impl Ledgers {
    fn of(&self, namespace: &str) -> Ledger {
        let mut all = self.by_namespace.lock();
        if all.len() >= limits::QUOTA_LEDGERS_MAX {
            // Those that nobody holds are forgotten; the cache knows the same by now.
            all.retain(|_, ledger| Arc::strong_count(ledger) > 1);
        }
        Arc::clone(all.entry(namespace.to_owned()).or_default())
    }
}

/// Performs a write with what it costs beside it. `refuse` says why the write costs too much; `write` is given what else
/// must hold and happen in its transaction.
pub(super) async fn charged<F>(
    core: &Core,
    namespace: &str,
    charge: &Charge<'_>,
    dry_run: bool,
    refuse: impl Fn(&str) -> Status,
    write: impl Fn(Side) -> F,
) -> Result<Outcome, Status>
where
    F: Future<Output = Result<Outcome, Status>> + Send,
{
    if namespace.is_empty() || !charge.is_due() {
        return write(Side::default()).await;
    }
    let cache = core.cache_of("", "v1", "resourcequotas").ok_or_else(Status::no_such_resource)?;
    // While it is filled anew it is empty, as if nothing were limited.
    cache.wait_filled(limits::CACHE_FILL_MAX).await?;
    if cache.snapshot(core.storage.reached()).in_namespace(namespace).next().is_none() {
        return write(Side::default()).await;
    }
    let ledger = core.ledgers.of(namespace);
    let mut known = ledger.lock().await;
    let mut compared: Option<Vec<i64>> = None;
    for attempt in 0..limits::QUOTA_ATTEMPTS_MAX {
        let quotas = read(core, &cache, namespace, &mut known, attempt > 0).await?;
        let revisions: Vec<i64> = quotas.iter().map(|quota| quota.revision).collect();
        if compared.as_ref() == Some(&revisions) {
            // The quotas were as expected: something else was not.
            return Ok(Outcome::SideConflict);
        }
        let costs = match costs(&quotas, charge) {
            Ok(costs) => costs,
            // What was read from the cache may have been given back since.
            Err(_) if attempt == 0 => continue,
            Err(why) => return Err(refuse(&why.0)),
        };
        let (side, changed) = side(core, &cache, namespace, quotas, costs)?;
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

/// What each quota will have used, for those that the write costs something.
fn costs(quotas: &[CachedQuota], charge: &Charge<'_>) -> Result<Vec<Option<Amounts>>, api::Invalid> {
    quotas.iter().map(|quota| Quota::of(&quota.object).charge(charge)).collect()
}

/// The quotas of a namespace: from the cache and what was written since, or from the store.
async fn read(
    core: &Core,
    cache: &Cache,
    namespace: &str,
    known: &mut HashMap<String, CachedQuota>,
    fresh: bool,
) -> Result<Vec<CachedQuota>, Status> {
    let cached: Vec<_> = cache.snapshot(core.storage.reached()).in_namespace(namespace).cloned().collect();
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

/// What puts the quotas that change, and those by name. The others must also be as they were seen: they may have begun to
/// limit what is written.
fn side(
    core: &Core,
    cache: &Cache,
    namespace: &str,
    quotas: Vec<CachedQuota>,
    costs: Vec<Option<Amounts>>,
) -> Result<(Side, Vec<(String, Value)>), Status> {
    let (mut side, mut changed) = (Side::default(), Vec::new());
    for (CachedQuota { revision, mut object }, used) in quotas.into_iter().zip(costs) {
        let name = api::meta::name(&object).to_owned();
        let key = core.storage.key(&cache.location, namespace, &name);
        side.compare.push(Compare::mod_revision(key.clone(), Revision(revision)));
        let Some(used) = used else { continue };
        set(&mut object, &["status", "used"], used.to_value());
        side.ops.push(Op::put(key, codec::encode(&object)?));
        changed.push((name, object));
    }
    Ok((side, changed))
}
