//! Watches the Secrets and ConfigMaps that the routing plan references. Each is watched by name, because a
//! node is not authorized to read unreferenced ones.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use api::objects::Objects;
use client::{
    Informer, Object,
    informer::{Informers, Selection},
};
use fair_share::{Budget, Permit, Tenant};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use routes::{
    Key, Plan,
    material::{Lookup, Material, Source},
};
use tokio::sync::Notify;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{limits, snapshot::Snapshot};

/// The watched Secrets and ConfigMaps.
pub struct Materials {
    objects: Arc<dyn Objects>,
    shutdown: CancellationToken,
    changed: Arc<Notify>,
    watched: BTreeMap<Source, Watched>,
    /// The namespaces whose references the most recent plan did not all watch.
    over_limit: BTreeSet<String>,
}

/// One namespace's watched objects in a plan.
#[derive(Default)]
struct Usage {
    permits: Vec<Permit>,
    bytes: usize,
    has_omissions: bool,
}

struct Watched {
    object: Watch,
    /// A separate informer set that watches only this Secret or ConfigMap.
    informers: Informers,
    /// The parsed content of the most recently read version.
    material: Option<Arc<Material>>,
    /// Whether this object fits within its namespace's size limit for Secrets and ConfigMaps.
    is_in_budget: bool,
    _stop: DropGuard,
}

enum Watch {
    Secret(Informer<Secret>),
    ConfigMap(Informer<ConfigMap>),
}

impl Materials {
    /// Creates an empty set. Notifies `changed` whenever a watched object changes.
    pub fn new(objects: Arc<dyn Objects>, changed: Arc<Notify>, shutdown: CancellationToken) -> Self {
        Self { objects, shutdown, changed, watched: BTreeMap::new(), over_limit: BTreeSet::new() }
    }

    /// Builds a routing plan and watches exactly the Secrets and ConfigMaps that it reads. If any are newly
    /// watched, waits up to `sync_timeout` for them to sync and builds the plan again.
    pub async fn plan(&mut self, sync_timeout: Duration, mut build: impl FnMut(Lookup<'_>) -> Plan) -> Plan {
        let (plan, new) = self.plan_once(&mut build);
        if new.is_empty() {
            return plan;
        }
        let synced = async {
            for informers in new {
                informers.wait_synced().await;
            }
        };
        if tokio::time::timeout(sync_timeout, synced).await.is_err() {
            tracing::warn!("a Secret or ConfigMap of an Ingress or Gateway cannot be read yet");
        }
        self.plan_once(&mut build).0
    }

    /// Adds the objects referenced by the most recent plan to `snapshot`.
    pub fn add_to(&self, snapshot: &mut Snapshot) {
        for watched in self.watched.values().filter(|watched| watched.is_in_budget) {
            match &watched.object {
                Watch::Secret(secret) => snapshot.secrets.extend(secret.list()),
                Watch::ConfigMap(map) => snapshot.config_maps.extend(map.list()),
            }
        }
    }

    fn plan_once(&mut self, build: &mut impl FnMut(Lookup<'_>) -> Plan) -> (Plan, Vec<Informers>) {
        // The previous watches, the watches that this plan uses, and the newly started informers.
        let state =
            RefCell::new((std::mem::take(&mut self.watched), BTreeMap::<Source, Watched>::new(), Vec::new()));
        let usage = RefCell::new(BTreeMap::<String, Usage>::new());
        let budget = Budget::fair(limits::MATERIALS_MAX);
        let plan = build(&|source| {
            let (before, used, new) = &mut *state.borrow_mut();
            if !used.contains_key(source) {
                let (Source::Secret((namespace, _)) | Source::ConfigMap((namespace, _))) = source;
                let mut all = usage.borrow_mut();
                let usage = all.entry(namespace.clone()).or_default();
                let permit = budget.try_acquire(&Tenant::Named(namespace.as_str().into()));
                let Some(permit) = permit.filter(|_| usage.bytes <= limits::MATERIAL_BYTES_PER_NAMESPACE_MAX)
                else {
                    usage.has_omissions = true;
                    return None;
                };
                let mut watched = before.remove(source).unwrap_or_else(|| {
                    let watched = self.watch(source);
                    new.push(watched.informers.clone());
                    watched
                });
                usage.permits.push(permit);
                usage.bytes += watched.bytes();
                watched.is_in_budget = usage.bytes <= limits::MATERIAL_BYTES_PER_NAMESPACE_MAX;
                used.insert(source.clone(), watched);
            }
            used.get_mut(source).filter(|watched| watched.is_in_budget)?.material()
        });
        let over_limit = usage.into_inner().into_iter().filter(|(_, usage)| usage.has_omissions);
        let over_limit: BTreeSet<String> = over_limit.map(|(namespace, _)| namespace).collect();
        for namespace in over_limit.difference(&self.over_limit) {
            tracing::warn!(%namespace, "Ingresses and Gateways reference too many Secrets and ConfigMaps; the newest count as missing");
        }
        self.over_limit = over_limit;
        let (_, used, new) = state.into_inner();
        self.watched = used;
        (plan, new)
    }

    fn watch(&self, source: &Source) -> Watched {
        let stop = self.shutdown.child_token();
        let informers = Informers::new(Arc::clone(&self.objects), stop.clone());
        let object = match source {
            Source::Secret(key) => Watch::Secret(self.select(&informers, key)),
            Source::ConfigMap(key) => Watch::ConfigMap(self.select(&informers, key)),
        };
        Watched { object, informers, material: None, is_in_budget: true, _stop: stop.drop_guard() }
    }

    fn select<K: Object>(&self, informers: &Informers, (namespace, name): &Key) -> Informer<K> {
        // Escape the name, so that a comma cannot inject terms into the selector.
        let name = name.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=");
        let fields = format!("metadata.name={name}");
        let informer = informers.select::<K>(Selection::of_fields(&fields).within(namespace));
        let changed = Arc::clone(&self.changed);
        informer.on_change(move |_| changed.notify_one());
        informer
    }
}

impl Watched {
    fn bytes(&self) -> usize {
        fn of<V>(map: &Option<BTreeMap<String, V>>, length: fn(&V) -> usize) -> usize {
            map.iter().flatten().map(|(key, value)| key.len() + length(value)).sum()
        }
        match &self.object {
            Watch::Secret(secret) => secret.list().pop().map_or(0, |secret| {
                of(&secret.metadata.annotations, String::len) + of(&secret.data, |value| value.0.len())
            }),
            Watch::ConfigMap(map) => map.list().pop().map_or(0, |map| {
                of(&map.metadata.annotations, String::len)
                    + of(&map.data, String::len)
                    + of(&map.binary_data, |value| value.0.len())
            }),
        }
    }

    fn material(&mut self) -> Option<Arc<Material>> {
        fn current<K: Object>(
            of: &Informer<K>,
            known: Option<Arc<Material>>,
            read: fn(&K) -> Material,
        ) -> Option<Arc<Material>> {
            let object = of.list().pop()?;
            let known = known.filter(|known| known.resource_version == object.metadata().resource_version);
            Some(known.unwrap_or_else(|| Arc::new(read(&object))))
        }
        self.material = match &self.object {
            Watch::Secret(secret) => current(secret, self.material.take(), Material::of_secret),
            Watch::ConfigMap(map) => current(map, self.material.take(), Material::of_config_map),
        };
        self.material.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn namespaces_with_many_references_leave_room_for_others() {
        let objects = Arc::new(client::fake::Objects::new());
        let mut materials = Materials::new(objects, Arc::default(), CancellationToken::new());
        let patterns = routes::pattern::Cache::default();
        materials.plan_once(&mut |lookup: Lookup<'_>| {
            for namespace in ["a", "b", "c", "d"] {
                for number in 0..1_200 {
                    lookup(&Source::Secret((namespace.to_owned(), number.to_string())));
                }
            }
            Plan::new(routes::claims::Claims::default(), &patterns)
        });
        assert!(materials.watched.len() <= limits::MATERIALS_MAX);
        for (namespace, name) in [("a", "999"), ("d", "99")] {
            assert!(materials.watched.contains_key(&Source::Secret((namespace.to_owned(), name.to_owned()))));
        }
    }
}
