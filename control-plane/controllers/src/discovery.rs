//! Which resources the cluster serves, for the controllers that work on objects of every kind.

use std::{collections::BTreeMap, sync::Arc};

use api::{
    GroupResource, GroupVersionResource, Reason, Status,
    discovery::{ApiResource, Discovery},
    known_bugs::{self, Bug},
    objects::{Objects, Target},
};
use client::{Client, Context, Error, Informers, error::chain};
use tokio::{sync::Notify, time::Instant};

use crate::{
    bare::{self, BareCache, BareObject},
    limits,
};

/// Asks the API server. The answer has every resource that was registered before the call.
pub(crate) async fn discover(client: &Client) -> Result<Arc<Discovery>, Error> {
    let failed =
        |source| Error::Api { doing: "discover", what: "resources".into(), source: Box::new(source) };
    client.objects().discover().await.map_err(failed)
}

/// The last discovery, for a controller that needs one in each pass. The server assembles every answer anew.
#[derive(Default)]
pub(crate) struct Recent(parking_lot::Mutex<Option<(Instant, Arc<Discovery>)>>);

impl Recent {
    /// Asks again unless the last answer is recent and has this kind.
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

/// Starts a controller once the server has the kind `K`, which a cluster that emulates an earlier version of Kubernetes has not.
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

/// Whether it is neither a custom nor an aggregated resource. Only those can be listed whatever else is down.
pub(crate) fn is_built_in(resource: &ApiResource) -> bool {
    !resource.custom && !resource.aggregated
}

/// Whether its objects are followed, to collect or count them. Events change often and nobody owns them, and IPAddresses go with their
/// Service in another way.
pub(crate) fn is_followed(resource: &ApiResource) -> bool {
    let name = (resource.resource.group.as_str(), resource.resource.resource.as_str());
    !matches!(name, ("" | "events.k8s.io", "events") | ("networking.k8s.io", "ipaddresses"))
        && ["list", "watch", "delete"].iter().all(|verb| resource.supports(verb))
}

/// The objects of a resource. `wait_synced` of `informers` waits for built-in resources only.
pub(crate) fn cache(informers: &Informers, resource: &ApiResource) -> Arc<dyn BareCache> {
    let informers = match (resource.aggregated, resource.custom) {
        (true, _) => informers.aggregated(),
        (false, true) => informers.separate(),
        (false, false) => informers.clone(),
    };
    bare::follow(&informers, &resource.resource)
}

/// Starts the informers of all built-in resources on a standby, so that its first term need not list them.
pub(crate) fn warm_up(client: Client, informers: Informers) {
    // No term is there to own the task. It makes one call, and if that fails the first term starts the informers.
    tokio::spawn(async move {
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

/// Tells `on_discovery` all resources, each in one version: when definitions or APIServices change, and from time to time. Stops the
/// informers of resources that are gone. Never returns.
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
    let mut served = Served { informers, known: BTreeMap::new() };
    loop {
        let pause = match discover(&client).await {
            Ok(discovery) => {
                on_discovery(&served.update(&discovery));
                limits::DISCOVERY_PERIOD
            }
            Err(error) => {
                tracing::warn!(error = chain(&error), "discovery failed; will try again");
                limits::DISCOVERY_RETRY
            }
        };
        let _ = tokio::time::timeout(pause, changed.notified()).await;
    }
}

/// The resources of the last discovery, those of groups that fail, and those that went a moment ago.
struct Served {
    informers: Informers,
    known: BTreeMap<GroupResource, DiscoveredResource>,
}

struct DiscoveredResource {
    resource: Arc<ApiResource>,
    missing_since: Option<Instant>,
}

impl Served {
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
            // An owner of this kind would be looked for under the old name, and be found absent.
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

/// Informers outlive a term of leadership, and a standby would not notice that their resources go.
impl Drop for Served {
    fn drop(&mut self) {
        self.known.values().for_each(|known| self.stop(known));
    }
}

pub(crate) fn definitions() -> GroupVersionResource {
    GroupVersionResource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions")
}

/// Whether a failure is about one object, not about its whole resource.
pub(crate) fn names_object(status: &Status) -> bool {
    status.details.as_ref().is_some_and(|details| !details.name.is_empty())
}

/// Whether a failure proves that what was asked for does not exist. A 404 that names no object only says that the server does not
/// serve the resource in this version; while its definition is established, objects may well be stored.
pub(crate) async fn proves_absence(
    objects: &dyn Objects,
    resource: &GroupVersionResource,
    status: &Status,
) -> bool {
    if !status.is(Reason::NotFound) {
        return false;
    }
    if names_object(status) || known_bugs::is_on(Bug::K5) {
        return true;
    }
    let name = format!("{}.{}", resource.resource, resource.group);
    match objects.get(&Target::new(definitions(), "", name.trim_end_matches('.'))).await {
        Ok(body) => serde_json::from_slice::<serde_json::Value>(&body).is_ok_and(|definition| {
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
        let (objects, recent) = (client::fake::Objects::new(), Recent::default());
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
    async fn an_unknown_resource_proves_nothing_while_its_definition_is_established() {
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
