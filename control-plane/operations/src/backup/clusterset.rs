//! Keeps the restored hub of a cluster set from readmitting removed members; see [`multicluster::restore`].

use std::path::Path;

use api::{Status, meta};
use async_recursion::async_recursion as boxed;
use multicluster::{names, restore};
use registry::Registry;
use serde_json::Value;

/// Suspends cluster set members on the first start after a restore from a backup. The server must not serve
/// requests if this fails.
#[boxed]
pub async fn suspend_members(data_dir: &Path, registry: &Registry) -> Result<(), Status> {
    if !super::restore::is_from_backup(data_dir).map_err(Status::internal)? {
        return Ok(());
    }
    // Check the namespaces to see whether this cluster is a hub before reading any Secret. Other clusters
    // must start even if their Secrets cannot be decrypted yet.
    let mut is_hub = false;
    let mut note = |namespace: &mut Value| is_hub |= names::member_of(meta::name(namespace)).is_some();
    registry.edit_restored("namespaces", &mut note).await?;
    if is_hub {
        registry.edit_restored("secrets", &mut restore::suspend).await?;
        tracing::warn!("{}", restore::ADVICE);
    }
    Ok(())
}
