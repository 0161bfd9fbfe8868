//! The ResourceQuota controller. Maintains `status.hard` and `status.used`.
//!
//! Shares the quota status with admission, which charges each write in that write's transaction. This
//! controller copies the limits from the spec and recalculates usage, both periodically and when objects are
//! deleted, terminate or shrink. A measurement is used only if it is at least as new as the quota, so it
//! never reverts a recent admission charge.

mod sources;

use api::{
    GroupVersionResource,
    objects::{ListOptions, Scope},
    quota::{Amounts, ExtendedResources, Quota, is_extended},
};
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue, clock,
    driver::{After, Reconcile, after},
    informer::Change,
    refs, typed,
};
use k8s_openapi::{
    api::core::v1::{ResourceQuota, ResourceQuotaStatus},
    apimachinery::pkg::api::resource::Quantity,
};
use serde_json::Value;

use self::sources::{MeasuredUsage, Source, Sources};
use crate::{Options, catalog::READ, limits, writes::if_found};

/// A quota recalculation to perform.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Item {
    quota: ObjectKey,
    /// The resource to recalculate, or `None` for all that the quota limits.
    resource: Option<GroupVersionResource>,
}

struct Controller {
    client: Client,
    quotas: Informer<ResourceQuota>,
    sources: Sources,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new().allow(&["list", "watch"], "*", &["*"]).allow(READ, "", &["resourcequotas"]).allow(
        &["update"],
        "",
        &["resourcequotas/status"],
    )
}

pub(crate) fn start(context: &Context, _: &Options) {
    let quotas = context.informers.get::<ResourceQuota>();
    let queue = Queue::default();
    let sources = Sources::new(context, quotas.clone(), queue.clone());
    quotas.on_change({
        let (sources, queue) = (sources.clone(), queue.clone());
        move |change| {
            if change.new.is_some() {
                // Start watching resources only once a quota exists.
                sources.start();
            }
            if limits_changed(change) {
                queue.add(Item { quota: change.key(), resource: None });
            }
        }
    });
    context.every(limits::QUOTA_RESYNC_PERIOD, {
        let (quotas, queue) = (quotas.clone(), queue.clone());
        move || {
            for quota in quotas.list() {
                queue.add(Item { quota: ObjectKey::of(&quota.metadata), resource: None });
            }
            std::future::ready(())
        }
    });
    context.controller_with_queue("resourcequota", queue).run(Controller {
        client: context.client.clone(),
        quotas,
        sources,
    });
}

/// Returns whether the quota's limits changed. The controller's first status write counts as a change:
/// admission did not charge objects created before that write, so the usage must be calculated again.
fn limits_changed(change: &Change<ResourceQuota>) -> bool {
    let facts = |quota: &ResourceQuota| {
        let status = quota.status.clone().unwrap_or_default();
        let used: Vec<String> = status.used.into_iter().flatten().map(|(name, _)| name).collect();
        (quota.spec.clone(), status.hard, used)
    };
    match (&change.old, &change.new) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(old), Some(new)) => facts(old) != facts(new),
    }
}

#[async_trait]
impl Reconcile for Controller {
    type Key = Item;

    async fn reconcile(&self, item: &Item) -> Result<After, Error> {
        let Some(cached) = self.quotas.get(&item.quota) else { return Ok(After::Change) };
        let (has_written, next) = self.update(item, &cached).await?;
        if has_written || item.resource.is_none() {
            return Ok(next);
        }
        // Usage was released, but the cached quota needed no update. The cached quota may be too old to
        // include the original charge, and a later cache update would not trigger a recalculation. Check the
        // stored quota instead.
        match self
            .client
            .namespaced::<ResourceQuota>(refs::namespace(&*cached))
            .get_opt(refs::name(&*cached))
            .await?
        {
            Some(stored) if stored.status != cached.status => Ok(self.update(item, &stored).await?.1),
            Some(_) | None => Ok(next),
        }
    }
}

impl Controller {
    /// Recalculates usage and writes the status if it differs. Returns whether it wrote, and when to requeue.
    async fn update(&self, item: &Item, object: &ResourceQuota) -> Result<(bool, After), Error> {
        let tree = serde_json::to_value(object).map_err(|source| Error::Shape {
            doing: "encode",
            what: format!("resourcequotas {}", item.quota),
            source,
        })?;
        let quota = Quota::of(&tree);
        self.sources.wait_discovered().await;
        let mut used = quota.used().within(quota.spec_hard());
        // A resource that cannot be measured keeps its recorded usage. It must not prevent the other limits
        // from taking effect.
        let (mut ends, mut failure) = (None, None);
        for (resource, source) in self.sources.limited_by(&quota, item.resource.as_ref()) {
            match self.measure(object, &quota, &resource, &*source).await {
                Ok(measured) => {
                    measured.amounts.iter().for_each(|(name, amount)| used.set(name, amount));
                    ends = ends.into_iter().chain(measured.ends).min();
                }
                Err(error) => failure = Some(error),
            }
        }
        if quota.spec_hard().names().any(is_extended) {
            match self.measure_extended(&quota, refs::namespace(object)).await {
                Ok(extended) => extended.iter().for_each(|(name, amount)| used.set(name, amount)),
                Err(error) => failure = Some(error),
            }
        }
        let differs = !quota.is_settled() || used != *quota.used();
        if differs {
            self.client.update_status(&with_status(object, &used)).await?;
        }
        failure.map_or(Ok((differs, ends.map_or(After::Change, after))), Err)
    }

    /// Measures a resource's usage. The measurement either is at least as recent as the ResourceQuota object,
    /// or matches the usage already recorded in that object.
    async fn measure(
        &self,
        object: &ResourceQuota,
        quota: &Quota,
        resource: &GroupVersionResource,
        source: &dyn Source,
    ) -> Result<MeasuredUsage, Error> {
        let (namespace, since) = (refs::namespace(object), refs::revision(&object.metadata));
        if tokio::time::timeout(limits::QUOTA_SYNC_TIMEOUT, source.wait_synced()).await.is_err() {
            return Err(Error::internal(
                "count",
                resource.group_resource().to_string(),
                "timed out waiting for the cache to sync",
            ));
        }
        for pause in [limits::QUOTA_CATCH_UP, std::time::Duration::ZERO] {
            let is_new = source.revision() >= since;
            let measured = source.measure(quota, namespace, clock::now());
            let is_known =
                measured.amounts.iter().all(|(name, amount)| quota.used().get(name) == Some(amount));
            if is_new || is_known {
                return Ok(measured);
            }
            tokio::time::sleep(pause).await;
        }
        // The cache is older than the quota, either because it lags or because the resource has not changed
        // recently. List the objects from the server.
        let objects = self.list(resource, namespace).await?;
        Ok(sources::measure(quota, &resource.group_resource(), &objects, clock::now()))
    }

    /// Measures the extended resources that DeviceClasses provide, which both pods and claims consume.
    async fn measure_extended(&self, quota: &Quota, namespace: &str) -> Result<Amounts, Error> {
        let devices = |plural: &str| GroupVersionResource::new("resource.k8s.io", "v1", plural);
        // A generic control plane serves no DeviceClasses.
        let classes = if_found(self.list(&devices("deviceclasses"), "").await)?.unwrap_or_default();
        let resources = ExtendedResources::limited_by(std::slice::from_ref(quota), &classes);
        if resources.is_empty() {
            return Ok(Amounts::default());
        }
        let claims = self.list(&devices("resourceclaims"), namespace).await?;
        let pods = self.list(&GroupVersionResource::new("", "v1", "pods"), namespace).await?;
        Ok(resources.measure(&pods, &claims, clock::now()))
    }

    async fn list(&self, resource: &GroupVersionResource, namespace: &str) -> Result<Vec<Value>, Error> {
        let scope = Scope { resource: resource.clone(), namespace: namespace.to_owned() };
        let listed = typed::list_all(&**self.client.objects(), &scope, &ListOptions::default()).await;
        let (bodies, _) = listed.map_err(|source| Error::Api {
            doing: "list",
            what: format!("{} {namespace}", resource.group_resource()),
            source: Box::new(source),
        })?;
        bodies.iter().map(|body| typed::decode(body)).collect()
    }
}

fn with_status(quota: &ResourceQuota, used: &Amounts) -> ResourceQuota {
    let mut quota = quota.clone();
    let used = used.iter().map(|(name, amount)| (name.to_owned(), Quantity(amount.to_string()))).collect();
    let hard = quota.spec.as_ref().and_then(|spec| spec.hard.clone());
    quota.status = Some(ResourceQuotaStatus { hard, used: Some(used) });
    quota
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use client::{Informers, fake};
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_charge_not_observed_in_the_cache_is_released() {
        let objects = Arc::new(fake::Objects::new());
        let client = Client::new(objects.clone());
        let quota = json!({"metadata": {"name": "q", "namespace": "ns"}, "spec": {"hard": {"secrets": "5"}}});
        let quota: ResourceQuota = client.create(&serde_json::from_value(quota).unwrap()).await.unwrap();
        let charge = async |used: &str| {
            let status = json!({"status": {"hard": {"secrets": "5"}, "used": {"secrets": used}}});
            client.namespaced::<ResourceQuota>("ns").merge_status("q", &status).await.unwrap();
        };
        charge("0").await;
        let freeze = CancellationToken::new();
        let frozen = Informers::new(objects.clone(), freeze.clone());
        let quotas = frozen.get::<ResourceQuota>();
        quotas.wait_synced().await;
        freeze.cancel();
        tokio::time::sleep(limits::QUOTA_CATCH_UP).await;
        charge("1").await;

        let context = Context::new(objects, "test", CancellationToken::new());
        let sources = Sources::new(&context, quotas.clone(), Queue::default());
        sources.start();
        let secrets = GroupVersionResource::new("", "v1", "secrets");
        let item = Item { quota: ObjectKey::of(&quota.metadata), resource: Some(secrets) };
        Controller { client: client.clone(), quotas, sources }.reconcile(&item).await.unwrap();
        let status = client.namespaced::<ResourceQuota>("ns").get("q").await.unwrap().status.unwrap();
        assert_eq!(status.used.unwrap()["secrets"], Quantity("0".to_owned()));
    }
}
