//! Publishes this cluster's ServiceExports to the hub, and updates their conditions.

use async_trait::async_trait;
use client::{
    Client, Context, Error, ObjectKey, Queue, clock,
    driver::{After, Reconcile},
    error::chain,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{
    cache::Cache,
    delete,
    derived::LocalExport,
    export,
    kinds::{ExportedService, ExportedSpec, ServiceExport, Verdict},
    limits, list, merge,
};
use crate::Cluster;

struct Exporter {
    client: Client,
    cache: Cache,
}

pub fn start(context: &Context, cache: Cache) {
    let queue = Queue::default();
    cache.follow(context, &queue, &cache.exports);
    // Requeue the ServiceExports when this cluster's ClusterProfile changes, because exporting depends on its
    // pod CIDRs.
    let (exports, queued, own) = (cache.exports.clone(), queue.clone(), cache.member.name.clone());
    cache.member.clusters.on_change(move |name| {
        if name == own {
            exports.list().iter().for_each(|export| queued.add(ObjectKey::of(&export.metadata)));
        }
    });
    cache
        .controller(context, "service-export", queue)
        .run(Exporter { client: context.client.clone(), cache });
}

/// Updates all ServiceExports after leaving the cluster set: sets `Ready` to false and removes `Conflict`.
pub async fn withdraw_conditions(client: &Client) -> Result<(), Error> {
    for export in list::<ServiceExport>(client, "").await? {
        let left = Verdict::new(false, "Pending", "the cluster is not in a cluster set");
        write_conditions(client, &export, [Change::Keep, Change::Set(left), Change::Remove]).await?;
    }
    Ok(())
}

#[async_trait]
impl Reconcile for Exporter {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        if !self.cache.knows_exports() {
            return Ok(After::Delay(limits::STALE_CACHE_RETRY));
        }
        let Some((export, local)) = self.cache.exports.get(key).zip(self.cache.local(key)) else {
            return self.publish(key, None).await.map(|()| After::Change);
        };
        let local = match local {
            Ok(local) => local,
            Err(invalid) => {
                let ready = Verdict::new(false, "Failed", "the export is not valid");
                let changes = [Change::Set(invalid), Change::Set(ready), Change::Remove];
                write_conditions(&self.client, &export, changes).await?;
                return self.publish(key, None).await.map(|()| After::Change);
            }
        };
        let valid = Change::Set(Verdict::new(true, "Valid", "the Service can be exported"));
        let own = self.cache.member.clusters.get(&self.cache.member.name);
        let Some((own, ranked)) = own.zip(self.cache.ranked(key)) else {
            // Existing exports stay ready after a restart while the hub is unreachable.
            let is_new =
                export.status.conditions.iter().all(|one| one.type_ != "Ready" || one.status != "True");
            let pending = Verdict::new(false, "Pending", "waiting for the hub");
            let ready = if is_new { Change::Set(pending) } else { Change::Keep };
            return write_conditions(&self.client, &export, [valid, ready, Change::Keep])
                .await
                .map(|()| After::Change);
        };
        let (spec, exported) = plan(&export, local, &own);
        let published = self.publish(key, Some(spec)).await;
        let ready = match &published {
            Ok(()) => exported,
            Err(error) if error.is_conflict() || error.is_already_exists() => {
                return Ok(After::Delay(limits::STALE_CACHE_RETRY));
            }
            Err(error) => Verdict::new(false, "Failed", chain(error)),
        };
        let is_ranked = ranked.iter().any(|one| one.cluster.name == own.name);
        let conflict = if is_ranked { Change::Set(merge::conflict(&ranked)) } else { Change::Remove };
        write_conditions(&self.client, &export, [valid, Change::Set(ready), conflict]).await?;
        published.map(|()| After::Change)
    }
}

impl Exporter {
    /// Creates, updates or deletes the Service's export on the hub.
    async fn publish(&self, key: &ObjectKey, spec: Option<ExportedSpec>) -> Result<(), Error> {
        let (member, name) = (&self.cache.member, ExportedService::name_for(key));
        let existing = self.cache.published.find(&member.namespace, &name);
        let write = Box::pin(async {
            match (existing, spec) {
                (None, None) => Ok(()),
                (Some(existing), None) => delete(&member.hub, &*existing).await,
                (Some(existing), Some(spec)) if existing.spec == spec => Ok(()),
                (Some(existing), Some(spec)) => {
                    let metadata = existing.metadata.clone();
                    member.hub.update(&ExportedService { metadata, spec }).await.map(drop)
                }
                (None, Some(spec)) => {
                    let (namespace, name) = (Some(member.namespace.clone()), Some(name.clone()));
                    let metadata = ObjectMeta { namespace, name, ..ObjectMeta::default() };
                    member.hub.create(&ExportedService { metadata, spec }).await.map(drop)
                }
            }
        });
        let written = tokio::time::timeout(limits::HUB_WRITE_TIMEOUT, write).await;
        written.unwrap_or_else(|_| {
            Err(Error::internal("export", key.to_string(), "the request to the hub timed out"))
        })
    }
}

/// Returns the spec to publish, and the `Ready` condition to set afterward.
fn plan(export: &ServiceExport, local: LocalExport, own: &Cluster) -> (ExportedSpec, Verdict) {
    let ((slices, left_out), exported) = (export::slices(own, &local.slices), merge::allowed(&export.spec));
    let mut message = "the Service is exported".to_owned();
    if left_out > 0 {
        message += &format!(", without {left_out} endpoints outside the pod CIDRs or over the limit");
    }
    if exported != export.spec {
        message += ", without labels or annotations that are reserved, malformed or over the limit";
    }
    (ExportedSpec { service: local.spec, exported, slices }, Verdict::new(true, "Exported", message))
}

/// An update to one condition.
enum Change {
    Keep,
    Set(Verdict),
    Remove,
}

/// Writes the `Valid`, `Ready` and `Conflict` conditions.
async fn write_conditions(client: &Client, seen: &ServiceExport, changes: [Change; 3]) -> Result<(), Error> {
    let mut export = seen.clone();
    let conditions = &mut export.status.conditions;
    for (type_, change) in ["Valid", "Ready", "Conflict"].into_iter().zip(changes) {
        match change {
            Change::Keep => {}
            Change::Set(verdict) => verdict.record(conditions, type_, &seen.metadata, clock::time()),
            Change::Remove => conditions.retain(|one| one.type_ != type_),
        }
    }
    if export.status.conditions != seen.status.conditions {
        client.update_status(&export).await?;
    }
    Ok(())
}
