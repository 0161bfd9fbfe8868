//! Get: reads one object or subresource.

use std::sync::Arc;

use api::{Status, objects::Target};
use bytes::Bytes;

use super::{Core, core::check_scope, facet::Facet};
use crate::{contract::Encoded, limits, storage::Cache};

/// See [`crate::Registry::get`].
pub(crate) async fn get(core: &Core, target: &Target, resource_version: &str) -> Result<Bytes, Status> {
    let row = core.row(&target.scope)?;
    let facet = Facet::of(&row, &target.subresource)?;
    row.require_verb("get")?;
    check_scope(&row, &target.scope.namespace, true)?;
    let version = super::list::parse_version(resource_version)?;
    let cache = core.cache_on_demand(&row)?;
    let found = if cache.is_wanted() || version.is_some_and(|revision| revision > 0) {
        cached(core, &*core.cache(&row)?, target, version).await?
    } else {
        core.storage.read(&cache, &target.scope.namespace, &target.name).await?
    };
    let found = found.ok_or_else(|| Status::not_found(&row.group_resource(), &target.name))?;
    if row.is_custom() {
        let served = match version {
            None => core.served_uncached(&row, found).await?,
            Some(_) => core.served(&row, vec![found]).await?,
        };
        if let (Facet::Scale, Some(object)) = (facet, served.first())
            && let Some(path) = super::scale::missing_replicas(&row, &object.tree()?)
        {
            return Err(Status::internal(format!("the spec replicas field {path:?} does not exist")));
        }
        let json = served.first().map(|object| object.json.bytes()).unwrap_or_default();
        return core.show(&row, facet, json).await;
    }
    core.show(&row, facet, found.json.bytes()).await
}

async fn cached(
    core: &Core,
    cache: &Cache,
    target: &Target,
    version: Option<i64>,
) -> Result<Option<Arc<Encoded>>, Status> {
    match version {
        None => core.storage.wait_current(cache).await?,
        Some(0) if !cache.location.is_secret() => cache.wait_filled(limits::CACHE_FILL_MAX).await?,
        Some(_) => core.storage.wait_not_older(cache, version).await?,
    }
    let find = || cache.checked(cache.get(&target.scope.namespace, &target.name));
    let found = find()?;
    if found.is_some() || version.is_none() {
        return Ok(found);
    }
    // A stale object is acceptable, but clients act on "not found", so confirm it with a consistent read.
    core.storage.wait_current(cache).await?;
    find()
}
