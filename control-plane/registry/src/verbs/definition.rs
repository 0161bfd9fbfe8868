//! Prevents a write from pruning fields with an outdated schema (invariant C3).
//!
//! Each server compiles CustomResourceDefinitions in the background, so another server may already accept a
//! new field. Reads have no such check: the cache prunes only objects that are older than its schema, but a
//! conversion prunes any object.

use std::sync::Arc;

use api::{Status, meta, objects::Scope};
use serde_json::Value;

use super::Core;
use crate::{Resource, limits, storage};

impl Core {
    /// Returns the resource to decode a write with, waiting if its CRD is being compiled.
    pub(super) async fn row_for_write(&self, scope: &Scope) -> Result<Arc<Resource>, Status> {
        let row = self.row(scope)?;
        if !row.is_custom() {
            return Ok(row);
        }
        let name = row.group_resource().to_string();
        if self.options.converters.contains_key(&name) {
            // This CRD is built into an application that embeds the server. Its clients may use a new field
            // as soon as any upgraded server has started, so wait for the latest CRD.
            Box::pin(self.storage.catch_up()).await?;
        }
        Box::pin(self.definition_compiled(&name, &row)).await?;
        self.row(scope)
    }

    /// Fails with a retryable status if an object stored at `revision` may have been written with a newer CRD
    /// schema than the one this request uses.
    pub(super) async fn check_schema_covers(
        &self,
        scope: &Scope,
        row: &Resource,
        revision: i64,
    ) -> Result<(), Status> {
        self.storage.wait_for(revision).await?;
        let name = row.group_resource().to_string();
        self.definition_compiled(&name, row).await?;
        let declared_at = |row: &Resource| row.location.as_ref().map(|location| location.declared_at);
        let newest = self.row(scope)?;
        if declared_at(&newest) == declared_at(row) {
            return Ok(());
        }
        Err(changed(&name))
    }

    /// Fails with a retryable status if a read has pruned an object, stored at `revision`, with a schema that had
    /// been replaced by then. A client that writes the response back would erase the new fields (invariant C3).
    pub(super) async fn check_pruning(&self, row: &Resource, revision: i64) -> Result<(), Status> {
        let Some(used) = row.location.as_ref().filter(|used| used.declared_at < revision) else {
            return Ok(());
        };
        self.storage.wait_for(revision).await?;
        let name = row.group_resource().to_string();
        self.definition_compiled(&name, row).await?;
        let newest = self.catalog.load().get(&row.gvr()).cloned();
        let is_replaced =
            (newest.as_ref().and_then(|newest| newest.location.as_ref())).is_some_and(|newest| {
                newest.definition != used.definition
                    && (used.declared_at..revision).contains(&newest.declared_at)
            });
        if is_replaced { Err(changed(&name)) } else { Ok(()) }
    }

    /// Waits until the catalog reflects the cached revision of the named CRD.
    async fn definition_compiled(&self, name: &str, row: &Resource) -> Result<(), Status> {
        let Some(cache) = self.cache_of("apiextensions.k8s.io", "v1", "customresourcedefinitions") else {
            return Ok(());
        };
        cache.wait_filled(limits::CACHE_FILL_MAX).await?;
        let Some(definition) = cache.checked(cache.get("", name))? else { return Ok(()) };
        let (revision, reached) = (definition.revision, *self.followed.borrow());
        // Do not wait for a status or metadata change. It does not affect the schema and may be queued behind
        // many other CRDs.
        if reached >= revision || is_compiled_from(row, &definition.tree()?) {
            return Ok(());
        }
        let mut followed = self.followed.subscribe();
        let compiled = followed.wait_for(|at| *at >= revision);
        let is_compiled = tokio::time::timeout(limits::DEFINITIONS_WAIT_MAX, compiled).await.is_ok();
        if is_compiled { Ok(()) } else { Err(storage::behind()) }
    }
}

fn changed(name: &str) -> Status {
    Status::too_many_requests(format!("the definition of {name} changed during the request"), 1)
}

fn is_compiled_from(row: &Resource, definition: &Value) -> bool {
    let source = row.location.as_ref().and_then(|location| location.definition.as_ref());
    source.is_some_and(|(uid, generation)| {
        uid == meta::uid(definition) && *generation == meta::generation(definition)
    })
}
