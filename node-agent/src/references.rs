//! Caches the ConfigMaps, Secrets and ClusterTrustBundles that this node's pods reference. Each is watched
//! only while a pod references it, and no others are read.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Weak},
};

use api::objects::Objects;
use client::{Informer, Informers, informer::Selection};
use futures::FutureExt as _;
use k8s_openapi::api::{
    certificates::v1::ClusterTrustBundle,
    core::v1::{ClusterTrustBundleProjection, ConfigMap, Container, Pod, Secret},
};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    env, limits, spec,
    throttle::{Pacer, Throttled},
};

/// The kind of object that a pod references.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// A ConfigMap.
    ConfigMap,
    /// A Secret.
    Secret,
    /// A ClusterTrustBundle.
    TrustBundle,
    /// All ClusterTrustBundles of a signer.
    Signer,
}

/// A referenced object or signer. ConfigMaps and Secrets are in the referencing pod's namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Reference {
    /// The kind of reference.
    pub kind: Kind,
    /// The object or signer name.
    pub name: String,
}

/// Returns all objects that a pod references.
pub fn of(pod: &Pod) -> BTreeSet<Reference> {
    let mut found = BTreeSet::new();
    let mut add = |kind: Kind, name: &str| {
        if can_exist(kind, name) {
            found.insert(Reference { kind, name: name.to_owned() });
        }
    };
    for (_, container) in spec::containers(pod) {
        of_container(container, &mut add);
    }
    for container in &spec::ephemeral(pod) {
        of_container(container, &mut add);
    }
    let spec = spec::of(pod);
    for secret in spec.image_pull_secrets.iter().flatten() {
        add(Kind::Secret, &secret.name);
    }
    for volume in spec.volumes.iter().flatten() {
        if let Some(source) = &volume.config_map {
            add(Kind::ConfigMap, &source.name);
        }
        if let Some(name) = volume.secret.as_ref().and_then(|s| s.secret_name.as_deref()) {
            add(Kind::Secret, name);
        }
        for source in volume.projected.iter().flat_map(|p| p.sources.iter().flatten()) {
            if let Some(map) = &source.config_map {
                add(Kind::ConfigMap, &map.name);
            }
            if let Some(secret) = &source.secret {
                add(Kind::Secret, &secret.name);
            }
            if let Some((kind, name)) = source.cluster_trust_bundle.as_ref().map(of_trust_bundle) {
                add(kind, name);
            }
        }
    }
    found
}

/// Whether an object can have this name. The API accepts any name in `imagePullSecrets` and in volumes, and a
/// watch for a name such as `a,b` would never sync.
fn can_exist(kind: Kind, name: &str) -> bool {
    match kind {
        Kind::ConfigMap | Kind::Secret => api::names::is_dns_subdomain(name),
        Kind::TrustBundle | Kind::Signer => !name.is_empty(),
    }
}

fn of_trust_bundle(source: &ClusterTrustBundleProjection) -> (Kind, &str) {
    match &source.name {
        Some(name) => (Kind::TrustBundle, name),
        None => (Kind::Signer, source.signer_name.as_deref().unwrap_or_default()),
    }
}

fn of_container(container: &Container, add: &mut impl FnMut(Kind, &str)) {
    for source in container.env_from.iter().flatten() {
        if let Some(map) = &source.config_map_ref {
            add(Kind::ConfigMap, &map.name);
        }
        if let Some(secret) = &source.secret_ref {
            add(Kind::Secret, &secret.name);
        }
    }
    for source in container.env.iter().flatten().filter_map(|v| v.value_from.as_ref()) {
        if let Some(key) = &source.config_map_key_ref {
            add(Kind::ConfigMap, &key.name);
        }
        if let Some(key) = &source.secret_key_ref {
            add(Kind::Secret, &key.name);
        }
    }
}

/// The set of watches on objects that pods reference. Cheap to clone.
#[derive(Clone)]
pub struct References {
    shared: Arc<Shared>,
}

struct Shared {
    objects: Arc<dyn Objects>,
    shutdown: CancellationToken,
    pacer: Arc<Pacer>,
    /// Limits the number of watches, with one permit per watch. The size of `watched` is not an accurate
    /// count, because a replaced watch keeps running for the pods that still use it.
    slots: Arc<Semaphore>,
    watched: Mutex<HashMap<(String, Reference), Weak<Watched>>>,
}

struct Watched {
    copy: Copy,
    /// This watch's permit from the node's watch limit. `None` if the limit was reached, in which case the
    /// object is polled.
    _slot: Option<OwnedSemaphorePermit>,
    source: Arc<Throttled>,
    listeners: Arc<Listeners>,
    _stop: DropGuard,
}

type Listeners = Mutex<Vec<Weak<Notify>>>;

enum Copy {
    ConfigMap(Informer<ConfigMap>),
    Secret(Informer<Secret>),
    TrustBundles(Informer<ClusterTrustBundle>),
}

impl Copy {
    async fn wait_synced(&self) {
        match self {
            Self::ConfigMap(informer) => informer.wait_synced().await,
            Self::Secret(informer) => informer.wait_synced().await,
            Self::TrustBundles(informer) => informer.wait_synced().await,
        }
    }
}

impl References {
    /// Creates an empty cache whose watches use `objects` and stop at shutdown.
    pub fn new(objects: Arc<dyn Objects>, shutdown: CancellationToken) -> Self {
        let objects = Arc::new(Throttled::new(objects, limits::REFERENCE_CALLS_MAX));
        let slots = Arc::new(Semaphore::new(limits::WATCHED_REFERENCES_MAX));
        let shared = Shared { objects, shutdown, pacer: Arc::default(), slots, watched: Mutex::default() };
        Self { shared: Arc::new(shared) }
    }

    /// Watches a pod's references until the returned [`PodReferences`] is dropped, and notifies `changed` on
    /// every change.
    pub fn hold(&self, pod: &Pod, changed: &Arc<Notify>) -> PodReferences {
        let namespace = spec::namespace(pod).to_owned();
        let mut watched = self.shared.watched.lock();
        watched.retain(|_, watched| watched.strong_count() > 0);
        let mut held = BTreeMap::new();
        let objects: Arc<dyn Objects> =
            Arc::new(Throttled::new(Arc::clone(&self.shared.objects), limits::POD_REFERENCE_CALLS_MAX));
        for reference in of(pod).into_iter().take(limits::POD_REFERENCES_MAX) {
            let namespace = match reference.kind {
                Kind::ConfigMap | Kind::Secret => namespace.as_str(),
                Kind::TrustBundle | Kind::Signer => "",
            };
            let key = (namespace.to_owned(), reference.clone());
            // Do not reuse an interrupted watch, so that a new pod neither waits for it to resume nor starts
            // with stale data.
            let found = watched.get(&key).and_then(Weak::upgrade).filter(|one| !one.source.is_resuming());
            let one = found.unwrap_or_else(|| {
                let one = Arc::new(self.shared.watch(Arc::clone(&objects), namespace, &reference));
                watched.insert(key, Arc::downgrade(&one));
                one
            });
            one.listeners.lock().push(Arc::downgrade(changed));
            held.insert(reference, one);
        }
        PodReferences { namespace, held, maps: Pinned::default(), secrets: Pinned::default() }
    }

    /// How many objects are watched.
    pub fn len(&self) -> usize {
        self.shared.watched.lock().values().filter(|w| w.strong_count() > 0).count()
    }

    /// Whether nothing is watched.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl Shared {
    fn watch(&self, objects: Arc<dyn Objects>, namespace: &str, reference: &Reference) -> Watched {
        let slot = Arc::clone(&self.slots).try_acquire_owned().ok();
        let stop = self.shutdown.child_token();
        let source = Arc::new(Throttled::paced(objects, Arc::clone(&self.pacer)));
        let objects: Arc<dyn Objects> = source.clone();
        let informers = match &slot {
            None => Informers::polling(objects, stop.clone(), limits::REFERENCE_POLL_PERIOD),
            Some(_) => Informers::streaming(objects, stop.clone()),
        };
        let field = if reference.kind == Kind::Signer { "spec.signerName" } else { "metadata.name" };
        let fields = format!("{field}={}", reference.name);
        let selection = Selection::of_fields(&fields).within(namespace);
        let listeners: Arc<Listeners> = Arc::default();
        let copy = match reference.kind {
            Kind::ConfigMap => Copy::ConfigMap(notifying(informers.select(selection), &listeners)),
            Kind::Secret => Copy::Secret(notifying(informers.select(selection), &listeners)),
            Kind::TrustBundle | Kind::Signer => {
                Copy::TrustBundles(notifying(informers.select(selection), &listeners))
            }
        };
        Watched { copy, _slot: slot, source, listeners, _stop: stop.drop_guard() }
    }
}

fn notify_listeners(listeners: &Listeners) {
    listeners.lock().retain(|listener| match listener.upgrade() {
        Some(listener) => {
            listener.notify_one();
            true
        }
        None => false,
    });
}

/// Makes an informer notify the listeners of every change.
fn notifying<K: client::Object>(informer: Informer<K>, listeners: &Arc<Listeners>) -> Informer<K> {
    let listeners = Arc::clone(listeners);
    informer.on_change(move |_| notify_listeners(&listeners));
    informer
}

/// The objects that one pod references, kept up to date until this value is dropped.
pub struct PodReferences {
    namespace: String,
    held: BTreeMap<Reference, Arc<Watched>>,
    maps: Pinned<ConfigMap>,
    secrets: Pinned<Secret>,
}

/// The immutable objects that a pod has read, by name. The pod keeps them if they are deleted or replaced.
type Pinned<K> = Mutex<BTreeMap<String, Arc<K>>>;

/// Returns the pinned object if there is one. Otherwise returns `found`, and pins it if it is immutable.
fn pin<K>(
    pinned: &Pinned<K>,
    name: &str,
    found: Option<Arc<K>>,
    immutable: fn(&K) -> Option<bool>,
) -> Option<Arc<K>> {
    let mut pinned = pinned.lock();
    if let Some(object) = &found
        && immutable(object) == Some(true)
    {
        pinned.entry(name.to_owned()).or_insert_with(|| Arc::clone(object));
    }
    pinned.get(name).cloned().or(found)
}

impl PodReferences {
    /// Takes over the immutable objects that the pod has read before its references changed.
    #[must_use]
    pub fn replacing(self, earlier: &Self) -> Self {
        self.maps.lock().clone_from(&earlier.maps.lock());
        self.secrets.lock().clone_from(&earlier.secrets.lock());
        self
    }

    /// Waits for the initial sync of all referenced objects, or for a timeout. Reading an object that has not
    /// synced then fails.
    pub async fn wait_synced(&self) {
        let all = async {
            for watched in self.held.values() {
                watched.copy.wait_synced().await;
            }
        };
        _ = tokio::time::timeout(limits::REFERENCE_TIMEOUT, all).await;
    }

    /// Returns the bundle named by `source`, or all bundles for the signer that it specifies.
    pub fn trust_bundles(
        &self,
        source: &ClusterTrustBundleProjection,
    ) -> Result<Vec<Arc<ClusterTrustBundle>>, env::Error> {
        let (kind, name) = of_trust_bundle(source);
        match &self.get(kind, name)?.copy {
            Copy::TrustBundles(informer) => Ok(informer.list()),
            Copy::ConfigMap(_) | Copy::Secret(_) => Ok(Vec::new()),
        }
    }

    fn get(&self, kind: Kind, name: &str) -> Result<&Watched, env::Error> {
        let reference = Reference { kind, name: name.to_owned() };
        let watched =
            self.held.get(&reference).ok_or_else(|| env::Error::TooManyReferences(name.to_owned()))?;
        // An exhausted task budget must not make a synced object look unsynced.
        let synced = tokio::task::coop::unconstrained(watched.copy.wait_synced()).now_or_never();
        synced.map(|()| watched.as_ref()).ok_or(env::Error::NotSynced)
    }
}

impl env::Sources for PodReferences {
    fn config_map(&self, name: &str) -> Result<Option<Arc<ConfigMap>>, env::Error> {
        if !can_exist(Kind::ConfigMap, name) {
            return Ok(None);
        }
        match &self.get(Kind::ConfigMap, name)?.copy {
            Copy::ConfigMap(informer) => {
                Ok(pin(&self.maps, name, informer.find(&self.namespace, name), |map| map.immutable))
            }
            Copy::Secret(_) | Copy::TrustBundles(_) => Ok(None),
        }
    }

    fn secret(&self, name: &str) -> Result<Option<Arc<Secret>>, env::Error> {
        if !can_exist(Kind::Secret, name) {
            return Ok(None);
        }
        match &self.get(Kind::Secret, name)?.copy {
            Copy::Secret(informer) => {
                Ok(pin(&self.secrets, name, informer.find(&self.namespace, name), |secret| secret.immutable))
            }
            Copy::ConfigMap(_) | Copy::TrustBundles(_) => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::env::Sources;

    #[tokio::test(start_paused = true)]
    async fn interrupted_watches_resume_one_by_one_and_a_new_pod_does_not_wait_for_them() {
        let objects = client::fake::Objects::new();
        let client = client::Client::new(Arc::new(objects.clone()));
        let references = References::new(Arc::new(objects.clone()), CancellationToken::new());
        let names: Vec<String> = (0..20).map(|number| format!("map-{number}")).collect();
        let volumes: Vec<_> =
            names.iter().map(|name| json!({"name": name, "configMap": {"name": name}})).collect();
        let pod = json!({"metadata": {"namespace": "ns"}, "spec": {"containers": [], "volumes": volumes}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let known = |hold: &PodReferences| {
            names.iter().filter(|name| hold.config_map(name).unwrap().is_some()).count()
        };
        let first = references.hold(&pod, &Arc::default());
        first.wait_synced().await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        objects.break_watches();
        tokio::time::sleep(Duration::from_millis(200)).await;
        for name in &names {
            let map = json!({"metadata": {"name": name, "namespace": "ns"}});
            client.create(&serde_json::from_value::<ConfigMap>(map).unwrap()).await.unwrap();
        }
        let second = references.hold(&pod, &Arc::default());
        second.wait_synced().await;
        assert_eq!((known(&first), known(&second)), (0, 20));
        let watches = limits::WATCHED_REFERENCES_MAX - references.shared.slots.available_permits();
        assert_eq!(watches, 40, "the replaced watches still count");
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!((1..15).contains(&known(&first)));
        tokio::time::sleep(limits::REFERENCE_RESUME_SPREAD).await;
        assert_eq!(known(&first), 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_pod_does_not_reuse_a_watch_that_has_just_ended() {
        let objects = client::fake::Objects::new();
        let client = client::Client::new(Arc::new(objects.clone()));
        let references = References::new(Arc::new(objects.clone()), CancellationToken::new());
        let spec = json!({"containers": [], "volumes": [{"name": "v", "configMap": {"name": "map"}}]});
        let pod = json!({"metadata": {"namespace": "ns"}, "spec": spec});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let first = references.hold(&pod, &Arc::default());
        first.wait_synced().await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        objects.break_watches();
        tokio::time::sleep(Duration::from_millis(1)).await;
        let map = json!({"metadata": {"name": "map", "namespace": "ns"}});
        client.create(&serde_json::from_value::<ConfigMap>(map).unwrap()).await.unwrap();
        let second = references.hold(&pod, &Arc::default());
        second.wait_synced().await;
        assert!(second.config_map("map").unwrap().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn an_impossible_name_is_missing_and_is_not_watched() {
        let references = References::new(Arc::new(client::fake::Objects::new()), CancellationToken::new());
        let spec = json!({"containers": [], "imagePullSecrets": [{"name": "a,b"}, {"name": "a/b"}]});
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"namespace": "ns"}, "spec": spec})).unwrap();
        let hold = references.hold(&pod, &Arc::default());
        hold.wait_synced().await;
        assert!(references.is_empty() && hold.secret("a,b").unwrap().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn only_its_readers_keep_a_deleted_immutable_object() {
        let objects = client::fake::Objects::new();
        let client = client::Client::new(Arc::new(objects.clone()));
        let references = References::new(Arc::new(objects), CancellationToken::new());
        let map = json!({"metadata": {"name": "map", "namespace": "ns"}, "immutable": true});
        client.create(&serde_json::from_value::<ConfigMap>(map).unwrap()).await.unwrap();
        let spec = json!({"containers": [], "volumes": [{"name": "v", "configMap": {"name": "map"}}]});
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"namespace": "ns"}, "spec": spec})).unwrap();
        let has_map = |hold: &PodReferences| hold.config_map("map").unwrap().is_some();
        let first = references.hold(&pod, &Arc::default());
        first.wait_synced().await;
        assert!(has_map(&first));
        client.namespaced::<ConfigMap>("ns").delete("map").await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(has_map(&first) && !has_map(&references.hold(&pod, &Arc::default())));
        assert!(has_map(&references.hold(&pod, &Arc::default()).replacing(&first)));
    }
}
