//! The member's placement controller. Applies the Works for a namespace and reports their status.
//!
//! All Works for a namespace are reconciled together, so that several Placements can share an object.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

use api::{
    GroupVersionResource,
    discovery::Discovery,
    meta,
    objects::{PatchType, Target},
    pointer::items,
};
use async_trait::async_trait;
use client::{
    Context, Error, Informer, Queue,
    driver::{After, Reconcile},
    error::chain,
    informer::{PartialObject, Selection},
    prometheus_client::metrics::counter::Counter,
    typed::{Propagation, resource_of},
};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{
    RESERVED_PREFIXES,
    access::{self, Access, Triggers},
    health,
    holders::{self, HOLDERS, Orders},
    kinds::{self, Manifest, Resource, Work},
    limits, manifest, report, retention,
};
use crate::{ClusterProfile, Member, names};

/// The namespace label that sets the enforced Pod Security level.
pub(super) const ENFORCE: &str = "pod-security.kubernetes.io/enforce";
/// The label that marks placed objects.
const PLACED: &str = "multicluster.kontiki.io/placed";
/// The field manager of placed objects. The placement label alone does not identify them, because a copy of a
/// placed object also has the label.
const MANAGER: &str = "kontiki-placement";
/// A namespace label that blocks placement when set to `refuse`.
const POLICY: &str = "multicluster.kontiki.io/placement";
/// The namespace annotation that lists the resource types placed in the namespace. It tells the member where
/// to look for objects to prune, even if their Work was emptied while the member was down.
const INVENTORY: &str = "multicluster.kontiki.io/placed-resources";
/// The resource that a member never deletes.
const CLAIMS: &str = "persistentvolumeclaims";

/// Objects by [`Manifest::id`].
type Objects = BTreeMap<String, (GroupVersionResource, Value)>;

struct Controller {
    api: Access,
    hub: Access,
    member: Member,
    works: Informer<Work>,
    triggers: Triggers,
    queue: Queue<String>,
    /// Hashes of each applied manifest and its resulting resource version, by namespace. Used to skip no-op
    /// applies.
    applied: Mutex<BTreeMap<String, BTreeSet<u64>>>,
    pruned: Counter,
    failures: Counter,
}

pub(super) async fn start(context: Context, member: Member) {
    let own = Selection::default().within(&member.namespace);
    let controller = Controller {
        api: Access(context.client.clone().managed_by(MANAGER)),
        hub: Access(member.hub.clone()),
        works: member.hub_informers.select(own),
        member,
        triggers: Triggers::new(&context.informers, PLACED),
        queue: Queue::default(),
        applied: Mutex::default(),
        pruned: Counter::default(),
        failures: Counter::default(),
    };
    context.register_metric(
        "pruned_objects",
        "Number of objects deleted because they are no longer placed",
        controller.pruned.clone(),
    );
    context.register_metric(
        "apply_failures",
        "Number of times that a Work could not be fully applied",
        controller.failures.clone(),
    );
    if context.shutdown.run_until_cancelled(controller.works.wait_synced()).await.is_none() {
        return;
    }
    let queue = controller.queue.clone();
    controller.works.on_change(move |change| queue.add(change.object().placement().0.to_owned()));
    let (queue, works) = (controller.queue.clone(), controller.works.clone());
    context.informers.partial(&kinds::namespaces()).on_change(move |change| {
        let name = change.key().name;
        let has_inventory =
            change.object().metadata.annotations.as_ref().is_some_and(|all| all.contains_key(INVENTORY));
        if has_inventory || works.list().iter().any(|work| work.placement().0 == name) {
            queue.add_after(name, limits::BATCH_DELAY);
        }
    });
    let queue = controller.queue.clone();
    context.controller_with_queue("work", queue).run(controller);
}

/// Turns all placed objects into ordinary local objects, so that no future hub prunes them unless a Placement
/// of the same name has adopted them.
pub(super) async fn release_all(api: &Access) -> Result<(), Error> {
    let discovery = api.discover().await?;
    for namespace in api.list::<Value>(&kinds::namespaces(), "", "").await? {
        let (name, resources) = (meta::name(&namespace), inventory(&namespace));
        for (resource, object) in list_placed(api, &discovery, name, &resources).await?.into_values() {
            let former = holders::released(holders::current_annotation(&object));
            let patch = json!({"metadata": {"labels": {PLACED: null}, "annotations": {HOLDERS: former}}});
            api.patch(&Target::new(resource, name, meta::name(&object)), PatchType::Merge, &patch).await?;
        }
        set_inventory(api, &namespace, &BTreeSet::new()).await?;
    }
    Ok(())
}

#[async_trait]
impl Reconcile for Controller {
    type Key = String;

    async fn reconcile(&self, name: &String) -> Result<After, Error> {
        let mut works = self.works.list();
        works.retain(|work| work.placement().0 == name);
        let outcome = self.apply_all(name, &works).await;
        for (at, work) in works.iter().enumerate() {
            let status = match &outcome {
                Ok(statuses) => statuses[at].clone(),
                Err(error) => status(work, Some(&chain(error)), &Objects::new()),
            };
            if status["message"] != "" {
                self.failures.inc();
            }
            if work.status != status {
                let name = work.metadata.name.as_deref().unwrap_or("");
                let target = Target::new(kinds::works(), &self.member.namespace, name).subresource("status");
                let patch = json!({"metadata": {"uid": work.metadata.uid}, "status": status});
                if let Err(error) = with_timeout(self.hub.patch(&target, PatchType::Merge, &patch)).await {
                    tracing::debug!(error = chain(&error), "cannot report to the hub");
                    return Ok(After::Delay(limits::RETRY_PERIOD));
                }
            }
        }
        // No watch reports a change of the cause in a pod.
        let is_unhealthy = |status: &Value| items(status, "/workloads").any(|one| one["state"] != "Healthy");
        let period =
            if outcome?.iter().any(is_unhealthy) { limits::RETRY_PERIOD } else { limits::RESYNC_PERIOD };
        Ok(if works.is_empty() { After::Change } else { After::Delay(period) })
    }
}

impl Controller {
    /// Applies the Works and returns the status of each. A failing object does not block the others.
    async fn apply_all(&self, name: &str, works: &[Arc<Work>]) -> Result<Vec<Value>, Error> {
        let known = self.applied.lock().remove(name).unwrap_or_default();
        let target = Target::new(kinds::namespaces(), "", name);
        let found = self.api.find::<Value>(&target).await?;
        let level =
            works.iter().map(|work| work.spec.pod_security.as_str()).max_by_key(|level| strictness(level));
        if let Some(why) = refusal(name, found.as_ref(), level.unwrap_or("")) {
            // An empty Work succeeds if nothing was placed in the namespace.
            let has_objects = found.as_ref().is_some_and(|one| !inventory(one).is_empty());
            let problem =
                |work: &Work| (has_objects || !work.spec.manifests.is_empty()).then_some(why.as_str());
            return Ok(works.iter().map(|work| status(work, problem(work), &Objects::new())).collect());
        }
        let namespace = match found {
            Some(namespace) => namespace,
            None if works.iter().all(|work| work.spec.manifests.is_empty()) => {
                return Ok(works.iter().map(|work| status(work, None, &Objects::new())).collect());
            }
            None => {
                let labels = if level == Some("restricted") { json!({ENFORCE: level}) } else { json!({}) };
                let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}});
                self.api.create(&target, &namespace).await?
            }
        };
        let discovery = self.api.discover().await?;
        let manifests = || works.iter().flat_map(|work| &work.spec.manifests);
        let wanted: BTreeSet<Resource> = manifests().map(|one| one.of.clone()).collect();
        let resources: BTreeSet<Resource> =
            wanted.union(&inventory(&namespace)).take(limits::RESOURCES_MAX).cloned().collect();
        let namespace = set_inventory(&self.api, &namespace, &resources).await?;
        let mut objects = list_placed(&self.api, &discovery, name, &resources).await?;
        let orders = Orders::of(works);
        let mut first: BTreeMap<String, (&Manifest, Option<String>)> = BTreeMap::new();
        let (mut statuses, mut applied) = (Vec::new(), BTreeSet::new());
        for work in works {
            let (mut problem, mut workloads) = (None, Vec::new());
            for one in &work.spec.manifests {
                let id = one.id();
                let why = match first.get(&id) {
                    Some((earlier, why)) if earlier.object == one.object => why.clone(),
                    Some(_) => Some(format!("{id} conflicts with another Placement's manifest")),
                    // An object of an untracked resource would never be pruned.
                    None if !resources.contains(&one.of) => Some(format!(
                        "{id} exceeds the limit of {} placed resource types per namespace",
                        limits::RESOURCES_MAX
                    )),
                    None => {
                        let is_unchanged = objects
                            .get(&id)
                            .is_some_and(|(_, object)| known.contains(&fingerprint(one, object)));
                        let why = if is_unchanged {
                            None
                        } else {
                            self.apply(&discovery, name, one, &orders, &mut objects).await.err()
                        };
                        applied.extend(
                            objects
                                .get(&id)
                                .filter(|_| why.is_none())
                                .map(|(_, object)| fingerprint(one, object)),
                        );
                        first.insert(id, (one, why.clone()));
                        why
                    }
                };
                workloads.extend(self.health(one, &objects, why.is_none()).await);
                problem = problem.or(why);
            }
            let mut reported = status(work, problem.as_deref(), &objects);
            reported["workloads"] = json!(workloads);
            statuses.push(reported);
        }
        if !applied.is_empty() {
            self.applied.lock().insert(name.to_owned(), applied);
        }
        objects.retain(|_, (resource, _)| resource.resource != CLAIMS);
        match self.prune(name, &orders, &mut objects).await {
            Ok(()) => {
                let left =
                    objects.keys().filter_map(|id| id.split_once('/')).map(|(of, _)| Resource::parse(of));
                let in_use = wanted.intersection(&resources).cloned().chain(left).collect();
                set_inventory(&self.api, &namespace, &in_use).await?;
            }
            Err(error) => {
                let why = chain(&error);
                tracing::debug!(namespace = name, error = why.as_str(), "cannot prune yet");
                self.queue.add_after(name.to_owned(), limits::RETRY_PERIOD);
                // Report the error, or the hub would consider the empty Work complete and delete it.
                for (work, reported) in works.iter().zip(&mut statuses) {
                    if work.spec.manifests.is_empty() {
                        *reported = status(work, Some(&why), &objects);
                    }
                }
            }
        }
        Ok(statuses)
    }

    async fn apply(
        &self,
        discovery: &Discovery,
        namespace: &str,
        manifest: &Manifest,
        orders: &Orders,
        objects: &mut Objects,
    ) -> Result<(), String> {
        let mut resource = access::resolve(discovery, &manifest.of)?;
        let (queue, followed) = (self.queue.clone(), resource.clone());
        let version = manifest.object["apiVersion"].as_str().and_then(|text| text.rsplit('/').next());
        resource.version = version.unwrap_or("").to_owned();
        let target = Target::new(resource.clone(), namespace, manifest.name());
        let mut object = manifest::sanitized(&manifest.object);
        object["metadata"]["labels"][PLACED] = json!("true");
        let found = self.api.find::<Value>(&target).await.map_err(|error| chain(&error))?;
        if manifest.retired && !found.as_ref().is_some_and(is_placed) {
            return Ok(());
        }
        let recorded = found.as_ref().map_or("", holders::current_annotation);
        if let Some(found) = &found {
            if !is_placed(found) && !orders.adopts(&manifest.id(), recorded) {
                return Err(format!("{} exists and was not created by a Placement", manifest.id()));
            }
            object["metadata"]["uid"] = json!(meta::uid(found));
        }
        object["metadata"]["annotations"][HOLDERS] = json!(orders.holders(&manifest.id(), recorded));
        self.triggers.follow(&followed, move |change: &client::informer::Change<PartialObject>| {
            queue.add_after(change.key().namespace, limits::BATCH_DELAY);
        });
        // Do not force on creation, because another client may have created the object since the lookup.
        let error = match self.api.patch(&target, PatchType::Apply { force: found.is_some() }, &object).await
        {
            Ok(written) => {
                objects.insert(manifest.id(), (resource, written));
                return Ok(());
            }
            Err(error) => error,
        };
        if let Some(found) = &found
            && error.status().is_some_and(|status| is_replaceable(manifest, found, status))
            && self.api.is_admitted(&target, &manifest::sanitized(&manifest.object)).await
        {
            // The deletion triggers the reconcile that creates the object again.
            let deleted = self.api.delete(&target, meta::uid(found), None, Propagation::Orphan).await;
            deleted.map_err(|error| chain(&error))?;
            return Err(format!("{} is being recreated to change an immutable field", manifest.id()));
        }
        Err(chain(&error))
    }

    /// Returns the health of a manifest's object, if it is a workload and exists.
    async fn health(
        &self,
        manifest: &Manifest,
        objects: &Objects,
        is_applied: bool,
    ) -> Option<health::Health> {
        // The hub takes a missing entry for a retired object as proof that the object is gone.
        if !health::is_workload(&manifest.of) && !manifest.retired {
            return None;
        }
        let (_, object) = objects.get(&manifest.id())?;
        let revision = if is_applied { manifest.revision.clone() } else { String::new() };
        Some(health::Health { revision, ..health::read(&self.api, &manifest.of, object).await })
    }

    /// Updates each object's list of holding Placements. Objects with no holder left are deleted from the
    /// cluster and removed from `objects`.
    ///
    /// Changes are first confirmed with the hub, because the cache may be stale, and because a member that is
    /// being removed from the cluster set must keep its objects.
    async fn prune(&self, namespace: &str, orders: &Orders, objects: &mut Objects) -> Result<(), Error> {
        let mut changes = Vec::new();
        for (id, (resource, object)) in objects.iter() {
            let next = orders.holders(id, holders::current_annotation(object));
            if next != holders::current_annotation(object) {
                let target = Target::new(resource.clone(), namespace, meta::name(object));
                changes.push((id.clone(), target, meta::uid(object).to_owned(), next));
            }
        }
        if changes.is_empty() {
            return Ok(());
        }
        let works: Vec<Work> =
            with_timeout(self.hub.list(&kinds::works(), &self.member.namespace, "")).await?;
        let profile = Target::new(resource_of::<ClusterProfile>(), names::NAMESPACE, &self.member.name);
        if with_timeout(self.hub.find::<Value>(&profile)).await?.is_none_or(|one| meta::is_terminating(&one))
        {
            return Err(Error::internal("prune", namespace, "this cluster is not a member"));
        }
        let works: Vec<Arc<Work>> =
            works.into_iter().filter(|work| work.placement().0 == namespace).map(Arc::new).collect();
        if Orders::of(&works) != *orders {
            return Err(Error::internal("prune", namespace, "the Work cache is stale"));
        }
        for (id, target, uid, next) in changes {
            if next.is_empty() {
                self.api.delete(&target, &uid, None, Propagation::Background).await?;
                objects.remove(&id);
                self.pruned.inc();
                tracing::info!(namespace, object = id, "deleted an object that is no longer placed");
            } else {
                let patch = json!({"metadata": {"uid": uid, "annotations": {HOLDERS: next}}});
                self.api.patch(&target, PatchType::Merge, &patch).await?;
            }
        }
        Ok(())
    }
}

/// Returns why placement in a namespace is denied, if it is. `level` is the namespace's Pod Security level on
/// the hub.
fn refusal(name: &str, found: Option<&Value>, level: &str) -> Option<String> {
    let why = match found {
        _ if RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) => "is reserved".to_owned(),
        Some(found) if meta::is_terminating(found) => "is being deleted".to_owned(),
        Some(found) if meta::label(found, POLICY) == Some("refuse") => {
            format!("has the label {POLICY}=refuse")
        }
        Some(found) if strictness(meta::label(found, ENFORCE).unwrap_or("")) < strictness(level) => {
            format!("must have the label {ENFORCE}={level}, as at the hub")
        }
        // The member's default Pod Security level may be stricter, and the hub must not be able to relax it.
        None if level == "baseline" => {
            format!("must be created with the label {ENFORCE}={level}, as at the hub")
        }
        Some(_) | None => return None,
    };
    Some(format!("namespace {name} {why}"))
}

/// Returns whether a copy may be deleted without its dependents and created again, after `refusal` of an
/// update. This repeats a change of an immutable field on the hub.
fn is_replaceable(manifest: &Manifest, found: &Value, refusal: &api::Status) -> bool {
    // The reason alone is not enough. An update is also invalid if it clashes with a field that a user set in
    // the member, and admission policies and webhooks can use any reason and text.
    let phrases = ["field is immutable", "may not change once set", "updates to statefulset spec"];
    let is_immutable = refusal.is(api::Reason::Invalid)
        && phrases.into_iter().any(|phrase| refusal.message.contains(phrase))
        && !refusal.message.contains("denied");
    // With another selector, the successor would not adopt the pods.
    let keeps_pods =
        manifest.of.group != "apps" || manifest.object["spec"]["selector"] == found["spec"]["selector"];
    // The deletion of any other resource may destroy data.
    let is_safe = retention::is_default(&manifest.of) && manifest.of.resource != CLAIMS;
    is_immutable && keeps_pods && is_safe
}

fn strictness(level: &str) -> usize {
    ["baseline", "restricted"].iter().position(|one| *one == level).map_or(0, |at| at + 1)
}

fn is_placed(object: &Value) -> bool {
    let mut managers = object["metadata"]["managedFields"].as_array().into_iter().flatten();
    meta::label(object, PLACED).is_some() && managers.any(|one| one["manager"] == MANAGER)
}

/// Lists the placed objects of these resources, skipping resources that are not served or are forbidden.
async fn list_placed(
    api: &Access,
    discovery: &Discovery,
    namespace: &str,
    resources: &BTreeSet<Resource>,
) -> Result<Objects, Error> {
    let mut objects = Objects::new();
    for of in resources {
        let Ok(resource) = access::resolve(discovery, of) else { continue };
        let listed: Vec<Value> = match api.list(&resource, namespace, PLACED).await {
            Err(error) if error.is(api::Reason::Forbidden) => continue,
            listed => listed?,
        };
        for object in listed.into_iter().filter(is_placed) {
            objects.insert(format!("{of}/{}", meta::name(&object)), (resource.clone(), object));
        }
    }
    Ok(objects)
}

fn inventory(namespace: &Value) -> BTreeSet<Resource> {
    let listed = meta::annotation(namespace, INVENTORY).unwrap_or("").split_terminator(',');
    listed.take(limits::RESOURCES_MAX).map(Resource::parse).collect()
}

/// Updates the inventory annotation, and returns the updated namespace.
async fn set_inventory(
    api: &Access,
    namespace: &Value,
    resources: &BTreeSet<Resource>,
) -> Result<Value, Error> {
    if inventory(namespace) == *resources {
        return Ok(namespace.clone());
    }
    let text = resources.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let patch = json!({"metadata": {"annotations": {INVENTORY: (!text.is_empty()).then_some(text)}}});
    api.patch(&Target::new(kinds::namespaces(), "", meta::name(namespace)), PatchType::Merge, &patch).await
}

fn status(work: &Work, problem: Option<&str>, objects: &Objects) -> Value {
    let deployments = work.spec.manifests.iter().filter(|one| one.of.is_deployments());
    let entries: Vec<Value> =
        deployments.filter_map(|one| objects.get(&one.id())).map(|(_, one)| report::entry(one)).collect();
    json!({"observedGeneration": work.metadata.generation, "message": report::printable(problem.unwrap_or("")),
        "deployments": entries, "workloads": []})
}

fn fingerprint(manifest: &Manifest, object: &Value) -> u64 {
    let mut hasher = DefaultHasher::new();
    (manifest.object.to_string(), meta::uid(object), meta::resource_version(object)).hash(&mut hasher);
    hasher.finish()
}

async fn with_timeout<T>(call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let outcome = tokio::time::timeout(limits::HUB_TIMEOUT, call).await;
    outcome.unwrap_or_else(|_| Err(Error::internal("call", "the hub", "the request timed out")))
}

#[cfg(test)]
mod tests {
    use client::{Client, Informers, fake};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Clusters;

    /// Runs a member against a hub with an empty Work for each of `emptied`. Returns the remaining objects,
    /// followed by the Placements whose Works are complete.
    async fn left(emptied: &[&str], is_member: bool, is_in_reach: bool) -> String {
        let (local, remote) = (fake::Objects::new(), fake::Objects::new());
        remote.refuse_watches(!is_in_reach);
        let shutdown = CancellationToken::new();
        let context = Context::new(Arc::new(local), "test", shutdown.clone());
        let (api, hub) = (Access(context.client.clone()), Access(Client::new(Arc::new(remote.clone()))));
        let create = async |api: &Access, resource, namespace: &str, metadata: Value| {
            let target = Target::new(resource, namespace, metadata["name"].as_str().unwrap());
            api.create(&target, &json!({"metadata": metadata, "spec": {}})).await.unwrap();
        };
        let core = |resource| GroupVersionResource::new("", "v1", resource);
        let namespace =
            json!({"name": "shop", "annotations": {INVENTORY: "configmaps,persistentvolumeclaims"}});
        create(&api, kinds::namespaces(), "", namespace).await;
        for name in emptied {
            create(&hub, kinds::works(), "clusterset-b", json!({"name": kinds::work_name("shop", name)}))
                .await;
        }
        let works: Vec<Work> = hub.list(&kinds::works(), "clusterset-b", "").await.unwrap();
        let holder = |name: &str| {
            works.iter().find(|work| work.placement().1 == name).map_or(name.to_owned(), holders::holder)
        };
        let (label, manager) = (json!({PLACED: "true"}), json!([{"manager": MANAGER}]));
        for (resource, mut metadata) in [
            ("configmaps", json!({"name": "copied", "labels": label})),
            ("configmaps", json!({"name": "kept", "managedFields": manager})),
            ("configmaps", json!({"name": "placed", "labels": label, "managedFields": manager})),
            ("configmaps", json!({"name": "shared", "labels": label, "managedFields": manager})),
            ("persistentvolumeclaims", json!({"name": "claim", "labels": label, "managedFields": manager})),
        ] {
            let other =
                if metadata["name"] == "shared" { format!("{},", holder("db")) } else { String::new() };
            metadata["annotations"] = json!({HOLDERS: format!("{other}{}", holder("web"))});
            create(&api, core(resource), "shop", metadata).await;
        }
        if is_member {
            create(&hub, resource_of::<ClusterProfile>(), names::NAMESPACE, json!({"name": "b"})).await;
        }
        // Simulate an unreachable hub by making list requests for Works fail.
        remote.fail_conversion(&kinds::works(), !is_in_reach);
        let member = Member {
            name: "b".to_owned(),
            namespace: names::namespace_of("b"),
            is_hub: false,
            hub: hub.0.clone(),
            hub_informers: Informers::new(Arc::new(remote.clone()), shutdown.clone()),
            clusters: Clusters::new(&context.informers),
        };
        context.spawn(start(context.clone(), member));
        tokio::time::sleep(limits::RESYNC_PERIOD * 2).await;
        let mut left = Vec::new();
        for resource in ["configmaps", "persistentvolumeclaims"] {
            let objects: Vec<Value> = api.list(&core(resource), "shop", "").await.unwrap();
            left.extend(objects.iter().map(|object| meta::name(object).to_owned()));
        }
        shutdown.cancel();
        remote.fail_conversion(&kinds::works(), false);
        let works: Vec<Work> = hub.list(&kinds::works(), "clusterset-b", "").await.unwrap();
        let done = works.iter().filter(|work| report::is_applied(work));
        left.extend(done.map(|work| format!("({})", work.placement().1)));
        left.join(" ")
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_deletes_only_its_own_objects_and_only_on_hub_request() {
        let all = "copied kept placed shared claim";
        assert_eq!(left(&["db", "web"], true, true).await, "copied kept claim (db) (web)");
        assert_eq!(left(&["web"], true, true).await, "copied kept shared claim (web)");
        assert_eq!(left(&["other"], true, true).await, format!("{all} (other)"));
        assert_eq!(left(&[], true, true).await, all);
        assert_eq!(left(&["web"], false, true).await, all);
        assert_eq!(left(&["web"], true, false).await, all);
    }

    #[test]
    fn a_copy_is_replaced_only_for_an_immutable_field_and_if_nothing_is_lost() {
        let object = |app: &str| json!({"spec": {"selector": {"app": app}}});
        for (resource, message, app, expected) in [
            ("statefulsets.apps", "field is immutable", "web", true),
            ("statefulsets.apps", "Forbidden: updates to statefulset spec for fields", "web", true),
            ("statefulsets.apps", "the policy denied request: field is immutable", "web", false),
            ("services", "spec.ports[1].name: Duplicate value", "web", false),
            ("statefulsets.apps", "field is immutable", "other", false),
            ("services", "may not change once set", "other", true),
            (CLAIMS, "field is immutable", "web", false),
            ("databases.example.com", "field is immutable", "web", false),
        ] {
            let manifest = Manifest::new(Resource::parse(resource), object(app));
            let refusal = api::Status::failure(api::Reason::Invalid, message);
            assert_eq!(
                is_replaceable(&manifest, &object("web"), &refusal),
                expected,
                "{resource} {message} {app}"
            );
        }
    }

    #[test]
    fn member_namespace_must_be_as_strict_as_on_the_hub() {
        let rows = [
            ("shop", None, "", true),
            ("shop", None, "restricted", true),
            ("shop", None, "baseline", false),
            ("shop", Some(json!({})), "privileged", true),
            ("shop", Some(json!({})), "baseline", false),
            ("shop", Some(json!({ENFORCE: "baseline"})), "restricted", false),
            ("shop", Some(json!({ENFORCE: "restricted"})), "baseline", true),
            ("shop", Some(json!({POLICY: "refuse"})), "", false),
            ("kube-system", Some(json!({})), "", false),
            (names::NAMESPACE, Some(json!({})), "", false),
            ("clusterset-b", None, "", false),
        ];
        for (name, labels, level, is_allowed) in rows {
            let found = labels.map(|labels| json!({"metadata": {"labels": labels}}));
            assert_eq!(
                refusal(name, found.as_ref(), level).is_none(),
                is_allowed,
                "{name} {found:?} {level}"
            );
        }
    }
}
