//! ResourceQuotas: what is enforced, and how much of it is used.
//!
//! Owns the status of quotas together with admission. Admission adds what a write costs, in the transaction of that
//! write. This controller takes over what a quota's spec wishes, and measures anew what became less: when objects go,
//! end or shrink, and from time to time. A measurement counts only if it is at least as new as the quota that it is
//! written to, so it never takes back what admission has just added.

mod sources;

use api::{
    GroupVersionResource,
    objects::{ListOptions, Scope},
    quota::{Amounts, Quota},
};
use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Queue, Rights, clock,
    driver::{After, Reconcile, after},
    informer::Change,
    refs, typed,
};
use k8s_openapi::{
    api::core::v1::{ResourceQuota, ResourceQuotaStatus},
    apimachinery::pkg::api::resource::Quantity,
};
use serde_json::Value;

use self::sources::{Measured, Source, Sources};
use crate::{Options, catalog::READ, limits};

/// What to measure anew.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Item {
    quota: ObjectKey,
    /// `None` for everything that the quota limits.
    resource: Option<GroupVersionResource>,
}

struct Controller {
    client: Client,
    quotas: Informer<ResourceQuota>,
    sources: Sources,
}

pub(crate) fn rights() -> Rights {
    Rights::new().allow(&["list", "watch"], "*", &["*"]).allow(READ, "", &["resourcequotas"]).allow(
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
                // A cluster without quotas does not follow what they would limit.
                sources.start();
            }
            if is_wished_anew(change) {
                queue.add(Item { quota: change.key(), resource: None });
            }
        }
    });
    context.every(limits::QUOTA_ROUND, {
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

/// Whether somebody changed what is limited. Our own first status counts too: what was created while it was measured
/// was not yet charged, so it must be measured once more.
fn is_wished_anew(change: &Change<ResourceQuota>) -> bool {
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
        // Something went, and the quota did not count it. Perhaps the cache lacks the charge, whose arrival will start no measurement.
        match self.client.find::<ResourceQuota>(refs::namespace(&*cached), refs::name(&*cached)).await? {
            Some(stored) if stored.status != cached.status => Ok(self.update(item, &stored).await?.1),
            Some(_) | None => Ok(next),
        }
    }
}

impl Controller {
    /// Measures, and writes the status if it differs. Says whether it did.
    async fn update(&self, item: &Item, object: &ResourceQuota) -> Result<(bool, After), Error> {
        let tree = serde_json::to_value(object).map_err(|source| Error::Shape {
            doing: "encode",
            what: format!("resourcequotas {}", item.quota),
            source,
        })?;
        let quota = Quota::of(&tree);
        self.sources.wait_discovered().await;
        let mut used = quota.used().within(quota.wished());
        let mut ends = None;
        for (resource, source) in self.sources.limited_by(&quota, item.resource.as_ref()) {
            let measured = self.measure(object, &quota, &resource, &*source).await?;
            measured.amounts.iter().for_each(|(name, amount)| used.set(name, amount));
            ends = ends.into_iter().chain(measured.ends).min();
        }
        let differs = !quota.is_settled() || used != *quota.used();
        if differs {
            self.client.update_status(&with_status(object, &used)).await?;
        }
        Ok((differs, ends.map_or(After::Change, after)))
    }

    /// What the objects of a resource take, not older than the quota unless it confirms what the quota says.
    async fn measure(
        &self,
        object: &ResourceQuota,
        quota: &Quota,
        resource: &GroupVersionResource,
        source: &dyn Source,
    ) -> Result<Measured, Error> {
        let (namespace, since) = (refs::namespace(object), refs::revision(&object.metadata));
        if tokio::time::timeout(limits::QUOTA_SYNC_TIMEOUT, source.wait_synced()).await.is_err() {
            return Err(Error::internal(
                "count",
                resource.group_resource().to_string(),
                "they cannot be listed",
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
        // Nothing has happened to this resource for a while, or we are told late. Only the server knows.
        let scope = Scope { resource: resource.clone(), namespace: namespace.to_owned() };
        let listed = typed::list_all(&**self.client.objects(), &scope, &ListOptions::default()).await;
        let (bodies, _) = listed.map_err(|source| Error::Api {
            doing: "list",
            what: format!("{} {namespace}", resource.group_resource()),
            source: Box::new(source),
        })?;
        let objects = bodies.iter().map(|body| typed::decode(body)).collect::<Result<Vec<Value>, Error>>()?;
        Ok(sources::measure(quota, &resource.group_resource(), &objects, clock::now()))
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

    use api::objects::PatchType;
    use client::{Informers, fake};
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_charge_that_the_cache_has_not_seen_is_given_back() {
        let objects = Arc::new(fake::Objects::new());
        let client = Client::new(objects.clone());
        let quota = json!({"metadata": {"name": "q", "namespace": "ns"}, "spec": {"hard": {"secrets": "5"}}});
        let quota: ResourceQuota = client.create(&serde_json::from_value(quota).unwrap()).await.unwrap();
        let charge = async |used: &str| {
            let status = json!({"status": {"hard": {"secrets": "5"}, "used": {"secrets": used}}});
            client.patch::<ResourceQuota>("ns", "q", "status", PatchType::Merge, &status).await.unwrap();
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
        let status = client.get::<ResourceQuota>("ns", "q").await.unwrap().status.unwrap();
        assert_eq!(status.used.unwrap()["secrets"], Quantity("0".to_owned()));
    }
}
