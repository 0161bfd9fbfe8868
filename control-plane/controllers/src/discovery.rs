//! API discovery for the controllers that handle objects of every kind.

use std::{collections::BTreeMap, sync::Arc};

use api::{
    GroupResource, GroupVersionResource, Reason, Status,
    discovery::{ApiResource, Discovery},
    objects::{Objects, Target},
};
use client::{Client, Context, Error, Informers, error::chain};
use tokio::{sync::Notify, time::Instant};

use crate::{
    bare::{self, BareCache, BareObject},
    limits,
};

/// Fetches discovery from the API server. The result includes every resource registered before the call.
pub(crate) async fn discover(client: &Client) -> Result<Arc<Discovery>, Error> {
    let failed =
        |source| Error::Api { doing: "discover", what: "resources".into(), source: Box::new(source) };
    client.objects().discover().await.map_err(failed)
}

/// Caches the last discovery result for controllers that need it in every reconcile. Without the cache, the
/// API server would rebuild the result for each request.
#[derive(Default)]
pub(crate) struct DiscoveryCache(parking_lot::Mutex<Option<(Instant, Arc<Discovery>)>>);

impl DiscoveryCache {
    /// Returns the cached result if it is recent and contains the kind, and otherwise refreshes it.
    pub(crate) async fn with_kind(
        &self,
        client: &Client,
        group: &str,
        kind: &str,
    ) -> Result<Arc<Discovery>, Error> {
        let last = self.0.lock().clone();
        if let Some((at, last)) = last
            && at.elapsed() < limits::DISCOVERY_REUSE
            && last.find_kind(group, kind).is_some()
        {
            return Ok(last);
        }
        let fresh = discover(client).await?;
        *self.0.lock() = Some((Instant::now(), fresh.clone()));
        Ok(fresh)
    }
}

/// Starts a controller once the kind `K` is served. A cluster that emulates an earlier Kubernetes version may
/// not serve it.
pub(crate) fn when_served<K: client::Object>(
    context: &Context,
    start: impl FnOnce(&Context) + Send + 'static,
) {
    let later = context.clone();
    context.spawn(async move {
        later.client.until_served(&client::typed::resource_of::<K>()).await;
        start(&later);
    });
}

/// The group of an `apiVersion`.
pub(crate) fn group_of(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}

/// Returns whether the resource is neither custom nor aggregated. Listing a built-in resource never depends
/// on a conversion webhook or an aggregated API server.
pub(crate) fn is_built_in(resource: &ApiResource) -> bool {
    !resource.custom && !resource.aggregated
}

/// Returns whether the resource is watched for garbage collection and quota. Events are excluded because they
/// change often and have no owners. IPAddresses are excluded because a separate mechanism releases them when
/// their Service is deleted.
pub(crate) fn is_followed(resource: &ApiResource) -> bool {
    let name = (resource.resource.group.as_str(), resource.resource.resource.as_str());
    !matches!(name, ("" | "events.k8s.io", "events") | ("networking.k8s.io", "ipaddresses"))
        && ["list", "watch", "delete"].iter().all(|verb| resource.supports(verb))
}

/// Returns the cache for a resource. `informers.wait_synced` waits only for built-in resources.
pub(crate) fn cache(informers: &Informers, resource: &ApiResource) -> Arc<dyn BareCache> {
    let informers = match (resource.aggregated, resource.custom) {
        (true, _) => informers.aggregated(),
        (false, true) => informers.separate(),
        (false, false) => informers.clone(),
    };
    bare::follow(&informers, &resource.resource)
}

/// Starts informers for all built-in resources on a standby server, so that it need not list them when it
/// first becomes leader.
pub(crate) fn warm_up(client: Client, informers: Informers) {
    // This task is not tied to a leadership term, so it makes only one discovery call. If that call fails,
    // the informers start when this server first becomes leader.
    tasks::detach("informer warm-up", async move {
        let Ok(Ok(discovery)) = tokio::time::timeout(limits::WARM_UP_TIMEOUT, discover(&client)).await else {
            return;
        };
        for resource in discovery.preferred() {
            if is_built_in(resource) && is_followed(resource) {
                cache(&informers, resource);
            }
        }
    });
}

/// Calls `on_discovery` with one version of every resource, periodically and whenever CRDs or APIServices
/// change. Stops the informers of removed resources. Never returns.
pub(crate) async fn follow(
    client: Client,
    informers: Informers,
    mut on_discovery: impl FnMut(&[Arc<ApiResource>]) + Send,
) {
    let changed = Arc::new(Notify::new());
    let services = GroupVersionResource::new("apiregistration.k8s.io", "v1", "apiservices");
    for resource in [definitions(), services] {
        let changed = changed.clone();
        bare::follow(&informers.separate(), &resource).subscribe(Box::new(move |_, _| changed.notify_one()));
    }
    let mut served = ServedResources { informers, known: BTreeMap::new() };
    let mut backoff = limits::DISCOVERY_RETRY.backoff();
    loop {
        let pause = match discover(&client).await {
            Ok(discovery) => {
                on_discovery(&served.update(&discovery));
                backoff.reset();
                limits::DISCOVERY_PERIOD
            }
            Err(error) => {
                tracing::warn!(error = chain(&error), "discovery failed; retrying");
                backoff.next_delay()
            }
        };
        let _ = tokio::time::timeout(pause, changed.notified()).await;
    }
}

/// The resources from the last discovery, plus those of failing groups and those that disappeared recently.
struct ServedResources {
    informers: Informers,
    known: BTreeMap<GroupResource, DiscoveredResource>,
}

struct DiscoveredResource {
    resource: Arc<ApiResource>,
    missing_since: Option<Instant>,
}

impl ServedResources {
    fn update(&mut self, discovery: &Discovery) -> Vec<Arc<ApiResource>> {
        let mut before = std::mem::take(&mut self.known);
        for resource in discovery.preferred() {
            let name = resource.resource.group_resource();
            if let Some(old) = before.remove(&name).filter(|old| old.resource.resource != resource.resource) {
                self.stop(&old);
            }
            self.known.insert(
                name,
                DiscoveredResource { resource: Arc::new(resource.clone()), missing_since: None },
            );
        }
        for (name, mut known) in before {
            let missing = known.missing_since.get_or_insert_with(Instant::now).elapsed();
            // Drop a renamed resource at once, or owner lookups would use the old name and report the owner
            // as absent.
            let is_renamed = discovery.find_kind(&name.group, &known.resource.kind).is_some();
            if !is_renamed && (discovery.has_failed(&name.group) || missing < limits::DISCOVERY_GRACE) {
                self.known.insert(name, known);
            } else {
                self.stop(&known);
            }
        }
        self.known.values().map(|known| known.resource.clone()).collect()
    }

    fn stop(&self, known: &DiscoveredResource) {
        if !is_built_in(&known.resource) {
            self.informers.stop::<BareObject>(&known.resource.resource);
        }
    }
}

/// Stops the informers when leadership ends. A standby server would not notice when their resources are
/// removed.
impl Drop for ServedResources {
    fn drop(&mut self) {
        self.known.values().for_each(|known| self.stop(known));
    }
}

pub(crate) fn definitions() -> GroupVersionResource {
    GroupVersionResource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions")
}

/// Returns whether an error refers to a single object rather than the whole resource.
pub(crate) fn names_object(status: &Status) -> bool {
    status.details.as_ref().is_some_and(|details| !details.name.is_empty())
}

/// Returns whether an error proves that the requested object does not exist. A 404 that names no object means
/// only that this version of the resource is not served. In that case, the object may still be stored as long
/// as its CRD is established.
pub(crate) async fn proves_absence(
    objects: &dyn Objects,
    resource: &GroupVersionResource,
    status: &Status,
) -> bool {
    if !status.is(Reason::NotFound) {
        return false;
    }
    if names_object(status) {
        return true;
    }
    let name = format!("{}.{}", resource.resource, resource.group);
    match objects.get(&Target::new(definitions(), "", name.trim_end_matches('.'))).await {
        Ok(body) => api::json::from_slice::<serde_json::Value>(&body).is_ok_and(|definition| {
            let mut conditions = definition["status"]["conditions"].as_array().into_iter().flatten();
            !conditions.any(|condition| condition["type"] == "Established" && condition["status"] == "True")
        }),
        Err(status) => status.is(Reason::NotFound),
    }
}

#[cfg(test)]
mod tests {
    use api::objects::WriteOptions;
    use serde_json::json;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_recent_discovery_is_reused_for_the_kinds_that_it_has() {
        let (objects, recent) = (client::fake::Objects::new(), DiscoveryCache::default());
        let client = Client::new(Arc::new(objects.clone()));
        let has_boats = async |group: &str, kind: &str| {
            recent.with_kind(&client, group, kind).await.unwrap().find_kind("example.com", "Boat").is_some()
        };
        assert!(!has_boats("", "Pod").await);
        let boats = GroupVersionResource::new("example.com", "v1", "boats");
        objects.serve(ApiResource::new(boats, "Boat", true, &["get"]));
        assert!(!has_boats("", "Pod").await);
        assert!(has_boats("example.com", "Boat").await);
        objects.fail_discovery("example.com", "v1", true);
        tokio::time::sleep(limits::DISCOVERY_REUSE).await;
        assert!(!has_boats("", "Pod").await);
    }

    #[tokio::test]
    async fn an_unknown_resource_is_not_absent_while_its_crd_is_established() {
        let (objects, boats) =
            (client::fake::Objects::new(), GroupVersionResource::new("example.com", "v1", "boats"));
        let (unknown, options) = (Status::no_such_resource(), WriteOptions::default());
        assert!(proves_absence(&objects, &boats, &unknown).await);
        let definition = json!({"metadata": {"name": "boats.example.com"},
            "status": {"conditions": [{"type": "Established", "status": "True"}]}});
        let target = Target::new(definitions(), "", "");
        objects.create(&target, definition.to_string().into(), &options).await.unwrap();
        assert!(!proves_absence(&objects, &boats, &unknown).await);
        assert!(proves_absence(&objects, &boats, &Status::not_found(&boats.group_resource(), "a")).await);
    }
}
