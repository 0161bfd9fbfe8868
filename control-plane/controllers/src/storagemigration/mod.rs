//! The storage version migrator.
//!
//! Sends an empty patch to every object of a resource. The server rewrites an object only if it is stored in
//! an old version or with an old encryption key. `status.resourceVersion` is the revision at which the
//! migration started, so that objects written since then are skipped after a restart. On completion, a CRD
//! has a single stored version.

mod plan;

use std::sync::Arc;

use api::{
    Reason, Status,
    discovery::ApiResource,
    objects::{List, ListOptions, PatchType, Scope, Target},
};
use async_trait::async_trait;
use bytes::Bytes;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, clock,
    driver::{After, Reconcile},
    informer::PartialObject,
    refs,
    typed::decode,
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration as Migration;
use serde_json::{Value, json};

use self::plan::State;
use crate::{Options, discovery, limits};

struct Migrator {
    client: Client,
    migrations: Informer<Migration>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(&["list", "patch"], "*", &["*"])
        .allow(&["get"], "apiextensions.k8s.io", &["customresourcedefinitions"])
        .allow(&["get", "watch"], "storagemigration.k8s.io", &["storageversionmigrations"])
        .allow(&["update"], "storagemigration.k8s.io", &["storageversionmigrations/status"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    discovery::when_served::<Migration>(context, |context| {
        let migrator = Migrator { client: context.client.clone(), migrations: context.informers.get() };
        context
            .controller("storage-version-migration-start")
            .reconciles(&migrator.migrations)
            .run_fn(mark_running);
        context
            .controller("storage-version-migrator")
            .reconciles(&migrator.migrations)
            .workers(limits::MIGRATIONS_MAX)
            .run(migrator);
    });
}

/// Sets the `Running` condition at once, although the migration may wait for its resource or for a worker.
async fn mark_running(migration: Arc<Migration>, context: Context) -> Result<After, Error> {
    if !plan::is_finished(&migration) && !plan::is_running(&migration) {
        context.client.update_status(&plan::in_state(&migration, &State::Running, &clock::time())).await?;
    }
    Ok(After::Change)
}

#[async_trait]
impl Reconcile for Migrator {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        // The cache may not yet show that the last reconcile finished the migration.
        let Some(migration) = self.unfinished(&key.name, None).await? else { return Ok(After::Change) };
        let wanted = migration.spec.clone().unwrap_or_default().resource;
        let served = discovery::discover(&self.client).await?;
        let resource = served.preferred().find(|one| {
            (&one.resource.group, &one.resource.resource) == (&wanted.group, &wanted.resource)
                && one.supports("list")
                && one.supports("patch")
        });
        let created = migration.metadata.creation_timestamp.as_ref();
        let is_young = created.is_some_and(|at| {
            clock::now().duration_since(at.0).unsigned_abs() < limits::MIGRATION_RESOURCE_WAIT
        });
        let state = match resource {
            Some(resource) => Box::pin(self.migrate(&migration, resource)).await?,
            None if is_young || served.has_failed(&wanted.group) => {
                return Ok(After::Delay(limits::MIGRATION_SETTLE));
            }
            None => State::Failed("the resource is not served, or is not stored".to_owned()),
        };
        if state != State::Running
            && let Some(latest) = self.unfinished(&key.name, Some(refs::uid(&migration))).await?
        {
            self.client.update_status(&plan::in_state(&latest, &state, &clock::time())).await?;
        }
        Ok(After::Change)
    }
}

impl Migrator {
    async fn unfinished(&self, name: &str, uid: Option<&str>) -> Result<Option<Migration>, Error> {
        if self.migrations.by_name(name).is_none_or(|cached| plan::is_finished(&cached)) {
            return Ok(None);
        }
        let latest = self.client.all::<Migration>().get_opt(name).await?;
        Ok(latest.filter(|one| !plan::is_finished(one) && uid.is_none_or(|uid| uid == refs::uid(one))))
    }

    /// Migrates all objects. Returns `Running` if the migration was deleted meanwhile. After an error, the
    /// next reconcile resumes it.
    async fn migrate(&self, migration: &Migration, resource: &ApiResource) -> Result<State, Error> {
        let definition = self.definition(resource).await?;
        tokio::time::sleep(limits::MIGRATION_SETTLE).await;
        let mut page = self.page(resource, String::new()).await?;
        let began_at = match plan::began_at(migration) {
            Some(revision) => revision,
            None => {
                let latest = self.unfinished(refs::name(migration), Some(refs::uid(migration))).await?;
                let Some(mut running) = latest else { return Ok(State::Running) };
                running.status.get_or_insert_default().resource_version = Some(page.resource_version.clone());
                self.client.update_status(&running).await?;
                u64::MAX
            }
        };
        let done_after = plan::done_after(began_at, definition.as_ref());
        loop {
            let objects: Vec<PartialObject> =
                page.items.iter().map(|body| decode(body)).collect::<Result<_, _>>()?;
            let mut targets = Vec::new();
            for object in objects.iter().filter(|one| refs::revision(&one.metadata) <= done_after) {
                let key = ObjectKey::of(&object.metadata);
                targets.push(Target::new(resource.resource.clone(), &key.namespace, &key.name));
            }
            let writes = stream::iter(targets).map(|target| self.rewrite(target));
            match writes.buffer_unordered(limits::MIGRATION_WRITES).try_collect::<()>().await {
                Ok(()) => {}
                Err(error) if error.status().is_some_and(plan::is_final) => {
                    return Ok(State::Failed(client::error::chain(&error)));
                }
                Err(error) => return Err(error),
            }
            if page.continue_token.is_empty() {
                break;
            }
            if self.unfinished(refs::name(migration), Some(refs::uid(migration))).await?.is_none() {
                return Ok(State::Running);
            }
            page = self.page(resource, page.continue_token).await?;
        }
        if let Some(definition) = &definition {
            self.trim_stored_versions(definition).await?;
        }
        Ok(State::Succeeded)
    }

    async fn definition(&self, resource: &ApiResource) -> Result<Option<Value>, Error> {
        if !resource.custom {
            return Ok(None);
        }
        let name = format!("{}.{}", resource.resource.resource, resource.resource.group);
        let found = self.client.objects().get(&Target::new(discovery::definitions(), "", &name)).await;
        decode(&found.map_err(|status| failed("get the definition", &name, status))?).map(Some)
    }

    async fn page(&self, resource: &ApiResource, continue_token: String) -> Result<List, Error> {
        let scope = Scope { resource: resource.resource.clone(), namespace: String::new() };
        let mut options = ListOptions {
            limit: limits::MIGRATION_PAGE,
            continue_token,
            metadata_only: true,
            ..ListOptions::default()
        };
        let mut page = self.client.objects().list(&scope, &options).await;
        // The list revision can be compacted during a long migration. Continuing is safe, because newer
        // objects need no migration.
        if let Some(token) = page.as_ref().err().and_then(plan::token_after_expiry) {
            options.continue_token = token;
            page = self.client.objects().list(&scope, &options).await;
        }
        page.map_err(|status| failed("list", &resource.resource.resource, status))
    }

    async fn rewrite(&self, target: Target) -> Result<(), Error> {
        let (objects, options) = (self.client.objects(), self.client.write_options());
        let patch = || objects.patch(&target, PatchType::Merge, Bytes::from_static(b"{}"), options);
        let mut outcome = patch().await;
        // Retry the write instead of returning the error, which would abort the whole reconcile. Some
        // transient failures are expected among so many writes.
        for failures in 1..=limits::MIGRATION_RETRIES_MAX {
            if outcome.as_ref().is_err_and(|status| !status.is(Reason::NotFound) && !plan::is_final(status)) {
                tokio::time::sleep(retry::SLOW.delay(failures)).await;
                outcome = patch().await;
            }
        }
        match outcome {
            Ok(_) => Ok(()),
            // Ignore deleted objects. A resource that is no longer served also returns 404, but without an
            // object name.
            Err(status)
                if status.is(Reason::NotFound)
                    && status.details.as_ref().is_some_and(|details| details.name == target.name) =>
            {
                Ok(())
            }
            Err(status) => {
                let name = format!("{}/{}", target.scope.namespace, target.name);
                Err(failed("migrate", name.trim_start_matches('/'), status))
            }
        }
    }

    /// Sets `storedVersions` to the storage version. Fails with a conflict if the CRD changed during the
    /// migration.
    async fn trim_stored_versions(&self, definition: &Value) -> Result<(), Error> {
        let Some(version) = plan::storage_version(definition) else { return Ok(()) };
        let name = api::meta::name(definition);
        let patch = json!({"metadata": {"resourceVersion": api::meta::resource_version(definition)}, "status": {"storedVersions": [version]}});
        let target = Target::new(discovery::definitions(), "", name).subresource("status");
        let (objects, options) = (self.client.objects(), self.client.write_options());
        let patched = objects.patch(&target, PatchType::Merge, patch.to_string().into(), options).await;
        patched.map(drop).map_err(|status| failed("set the stored versions of", name, status))
    }
}

fn failed(doing: &'static str, what: &str, status: Status) -> Error {
    Error::Api { doing, what: what.to_owned(), source: Box::new(status) }
}
