//! Caches the Secrets and ConfigMaps that Gateways reference. For all others, only metadata is cached.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api::GroupVersionResource;
use client::{Client, Context, Error, Queue};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use parking_lot::Mutex;
use routes::material::{Lookup, Material, Source};

use crate::bare::{self, BareCache};

/// The objects read by the last reconcile. `None` marks a missing object.
type MaterialCache = BTreeMap<Source, Option<Arc<Material>>>;

pub(super) struct Materials {
    client: Client,
    secrets: Arc<dyn BareCache>,
    config_maps: Arc<dyn BareCache>,
    known: Mutex<MaterialCache>,
}

impl Materials {
    /// Creates the cache, and triggers a reconcile whenever a Secret or ConfigMap changes.
    pub fn new(context: &Context, queue: &Queue<()>) -> Self {
        let [secrets, config_maps] = ["secrets", "configmaps"].map(|resource| {
            let (informer, queue) = (
                bare::follow(&context.informers, &GroupVersionResource::new("", "v1", resource)),
                queue.clone(),
            );
            informer.subscribe(Box::new(move |_, _| queue.add(())));
            informer
        });
        Self { client: context.client.clone(), secrets, config_maps, known: Mutex::default() }
    }

    /// Runs `plan` repeatedly, fetching the objects that it looks up, until it runs without a cache miss.
    pub async fn with<T>(&self, plan: impl Fn(Lookup<'_>) -> T) -> Result<T, Error> {
        let mut known = self.known.lock().clone();
        let mut current = MaterialCache::new();
        loop {
            let (planned, missing) = attempt(&plan, &current);
            if missing.is_empty() {
                *self.known.lock() = current;
                return Ok(planned);
            }
            for source in missing {
                let material = self.read(&source, known.remove(&source).flatten()).await?;
                current.insert(source, material);
            }
        }
    }

    /// Returns `known` if it is up to date, and otherwise fetches the object.
    async fn read(
        &self,
        source: &Source,
        known: Option<Arc<Material>>,
    ) -> Result<Option<Arc<Material>>, Error> {
        let (informer, (namespace, name)) = match source {
            Source::Secret(key) => (&self.secrets, key),
            Source::ConfigMap(key) => (&self.config_maps, key),
        };
        let Some(seen) = informer.object(namespace, name) else { return Ok(None) };
        if known.as_ref().is_some_and(|known| known.resource_version == seen.bare().resource_version) {
            return Ok(known);
        }
        let (secrets, maps) =
            (self.client.namespaced::<Secret>(namespace), self.client.namespaced::<ConfigMap>(namespace));
        let material = match source {
            Source::Secret(_) => secrets.get_opt(name).await?.as_ref().map(Material::of_secret),
            Source::ConfigMap(_) => maps.get_opt(name).await?.as_ref().map(Material::of_config_map),
        };
        Ok(material.map(Arc::new))
    }
}

/// Runs `plan` against the cache, and returns its result and the cache misses.
fn attempt<T>(plan: &impl Fn(Lookup<'_>) -> T, known: &MaterialCache) -> (T, BTreeSet<Source>) {
    let missing = RefCell::new(BTreeSet::new());
    let planned = plan(&|source| {
        if !known.contains_key(source) {
            missing.borrow_mut().insert(source.clone());
        }
        known.get(source).cloned().flatten()
    });
    (planned, missing.into_inner())
}
