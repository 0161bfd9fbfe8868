//! Purges old values of a Secret.
//!
//! A mark hides them at once, also in the revisions that the store still has. Then the archive's copies are overwritten.

use std::collections::HashMap;

use api::Status;
use store_client::{Compare, Op, Revision};

use super::{
    Action, archiver,
    layout::{self, OBJECTS, PURGED, Version},
    read::{self, Found},
    timeline,
};
use crate::{limits, verbs::Core};

const SECRETS: &str = "core/secrets/";
const WHY: &str = "its value was purged";

/// See [`crate::Registry::purge_secret`].
pub(super) async fn secret(core: &Core, namespace: &str, name: &str) -> Result<usize, Status> {
    if !api::names::is_dns_subdomain(namespace) || !api::names::is_dns_subdomain(name) {
        return Err(Status::bad_request("a purge needs the namespace and the name of a Secret"));
    }
    timeline::state(core).await?;
    let name = format!("{SECRETS}{namespace}/{name}");
    let mark = format!("{PURGED}{name}");
    // Read first and compared below, so that a slow purge cannot lower the mark of a later one.
    let marked = read::one(core, &mark, 0).await?.0.map_or(Revision(0), |kv| kv.mod_revision);
    let (present, newest) = read::one(core, &format!("{OBJECTS}{name}"), 0).await?;
    let kept = present.map_or(newest + 1, |kv| kv.mod_revision.0);
    let unchanged = vec![Compare::mod_revision(mark.clone(), marked)];
    archiver::write(core, unchanged, vec![Op::put(mark, kept.to_string())]).await?;
    Box::pin(archiver::catch_up(core)).await?;
    let (mut rest, mut purged) = (Some(layout::versions(&name, kept - 1)), 0);
    while let Some(keys) = rest {
        let (kvs, next) = read::page(core, keys, 0, limits::ARCHIVE_TXN_OPS, false).await?;
        let (mut unchanged, mut puts) = (Vec::new(), Vec::new());
        for kv in kvs {
            let Some(version) = Version::decode(&kv) else { continue };
            if version.action != Action::Deleted && version.author.lost.is_none() {
                unchanged.push(Compare::mod_revision(kv.key, kv.mod_revision));
                puts.push(version.emptied(WHY).put());
            }
        }
        purged += puts.len();
        if !puts.is_empty() {
            archiver::write(core, unchanged, puts).await?;
        }
        rest = next;
    }
    Ok(purged)
}

/// Takes the values away that are older than the mark of their Secret. `found` is of one resource, and sorted by name.
pub(super) async fn hide(core: &Core, found: &mut [Found]) -> Result<(), Status> {
    let (Some(first), Some(last)) = (found.first(), found.last()) else { return Ok(()) };
    if !first.name.starts_with(SECRETS) {
        return Ok(());
    }
    let end = format!("{PURGED}{}", layout::after(&last.name));
    let mut rest = Some(layout::interval(format!("{PURGED}{}", first.name), end));
    while let Some(keys) = rest {
        let (marks, next) = read::page(core, keys, 0, limits::RANGE_CHUNK, false).await?;
        let mut kept: HashMap<&[u8], i64> = HashMap::new();
        for mark in &marks {
            kept.insert(&mark.key[PURGED.len()..], layout::decode(&mark.value)?);
        }
        for one in &mut *found {
            if kept.get(one.name.as_bytes()).is_some_and(|kept| one.revision < *kept) {
                one.value = Err(WHY.to_owned());
            }
        }
        rest = next;
    }
    Ok(())
}
