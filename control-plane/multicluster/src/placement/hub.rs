//! The hub's placement controller. Reads a Placement and its objects, and applies the result of `plan`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use api::{
    GroupVersionResource,
    discovery::Discovery,
    meta,
    objects::{PatchType, Scope, Target},
    selector::selector_text,
};
use async_trait::async_trait;
use client::{
    Context, Error, Informer, ObjectKey, Queue, clock,
    driver::{After, Reconcile},
    error::chain,
    events::{EventType, Recorder},
    informer::{Change, PartialObject},
    placement::{LOCAL_REPLICAS, PLACED_BY},
    prometheus_client::metrics::{counter::Counter, gauge::Gauge},
    refs,
    typed::Propagation,
};
use k8s_openapi::{api::core::v1::ObjectReference, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use serde_json::{Value, json};

use super::{
    access::{self, Access, Triggers},
    dependencies, health,
    kinds::{
        self, HealthState, Manifest, ObjectSelector, Placement, Resource, State, Status, Work, WorkSpec,
    },
    limits, manifest,
    member::ENFORCE,
    plan::{Cluster, Observed, Plan, Sources},
    readers, report,
    retention::{self, Retention},
    review, shares,
};
use crate::{Hub, names};

/// Blocks a Placement's deletion until the replicas that it distributed to member clusters are assigned back
/// to the hub, and while members have copies that they must keep.
const FINALIZER: &str = "multicluster.kontiki.io/placement";

struct Controller {
    api: Access,
    hub: Hub,
    recorder: Recorder,
    placements: Informer<Placement>,
    works: Informer<Work>,
    deployments: Informer<PartialObject>,
    triggers: Triggers,
    queue: Queue<ObjectKey>,
    failovers: Counter,
}

pub(super) fn start(context: &Context, hub: Hub) {
    let controller = Controller {
        api: Access(context.client.clone()),
        hub,
        recorder: context.recorder("placement-controller"),
        placements: context.informers.get(),
        works: context.informers.get(),
        deployments: context.informers.partial(&kinds::deployments()),
        triggers: Triggers::new(&context.informers, ""),
        queue: Queue::default(),
        failovers: Counter::default(),
    };
    let not_ready = Gauge::<i64>::default();
    context.register_metric(
        "failovers",
        "Number of times that a Placement failed over from a cluster",
        controller.failovers.clone(),
    );
    context.register_metric(
        "placements_not_ready",
        "Number of Placements whose Ready condition is not true",
        not_ready.clone(),
    );
    let queue = controller.queue.clone();
    controller.placements.on_change(move |change| {
        let is_ready =
            |one: &Placement| one.status.conditions.iter().any(|c| c.type_ == "Ready" && c.status == "True");
        let count = |one: Option<&Placement>| i64::from(one.is_some_and(|one| !is_ready(one)));
        not_ready.inc_by(count(change.new.as_deref()) - count(change.old.as_deref()));
        queue.add_after(change.key(), limits::BATCH_DELAY);
    });
    let queue = controller.queue.clone();
    controller.works.on_change(move |change| {
        let (namespace, name) = change.object().placement();
        queue.add_after(ObjectKey::new(namespace, name), limits::BATCH_DELAY);
    });
    let queue = controller.queue.clone();
    controller.deployments.on_change(move |change| {
        if let Some(name) = placed_by(&change.object().metadata) {
            queue.add_after(ObjectKey::new(&change.key().namespace, name), limits::BATCH_DELAY);
        }
    });
    let (queue, placements) = (controller.queue.clone(), controller.placements.clone());
    controller.hub.clusters.on_change(move |_| {
        placements.list().iter().for_each(|one| queue.add(ObjectKey::of(&one.metadata)));
    });
    let queue = controller.queue.clone();
    context.controller_with_queue("placement", queue).run(controller);
}

/// Moves all Deployment replicas back to this cluster, and removes the finalizer from all Placements.
pub(super) async fn release_all(api: &Access) -> Result<(), Error> {
    for deployment in api.list::<PartialObject>(&kinds::deployments(), "", "").await? {
        if placed_by(&deployment.metadata).is_some() {
            release(api, &ObjectKey::of(&deployment.metadata)).await?;
        }
    }
    let placements = crate::ignore_not_found(api.list::<Placement>(&kinds::placements(), "", "").await)?;
    for mut placement in placements {
        set_finalizer(api, &mut placement, false).await?;
    }
    Ok(())
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let clusters = self.clusters(key);
        // The member list is incomplete until it includes the hub's own profile.
        if key.name.is_empty() || clusters.iter().all(|one| one.name != self.hub.name) {
            return Ok(After::Delay(limits::RESYNC_PERIOD));
        }
        let Some(mut placement) = self.api.find::<Placement>(&target(kinds::placements(), key)).await? else {
            // A deleted Placement's Works remain until their members have removed the objects. The finalizer
            // may also have been removed manually.
            if self.placements.get(key).is_none() {
                for name in self.claimed_deployments(key) {
                    release(&self.api, &ObjectKey::new(&key.namespace, &name)).await?;
                }
                // A failure for one member must not block the others.
                let mut outcome = Ok(());
                for cluster in &clusters {
                    outcome = outcome.and(self.write_work(key, cluster, None).await);
                }
                outcome?;
            }
            return Ok(After::Change);
        };
        if placement.is_deleted_with(kinds::ORPHAN) {
            // Members keep the objects of a Work that is deleted without having been emptied.
            let work = kinds::work_name(&key.namespace, &key.name);
            for cluster in &clusters {
                crate::delete::<Work>(&self.api.0, &names::namespace_of(&cluster.name), &work).await?;
            }
            set_finalizer(&self.api, &mut placement, false).await?;
            return Ok(After::Change);
        }
        let is_deleted = placement.metadata.deletion_timestamp.is_some();
        if !is_deleted {
            set_finalizer(&self.api, &mut placement, true).await?;
        }
        let mut sources = self.read(key, &placement, &clusters).await?;
        let (hub, now) = (self.hub.name.as_str(), clock::now());
        let observed = Observed { placement: &placement, hub, clusters: &clusters, sources: &sources, now };
        let mut plan = observed.plan();
        let refused = review::refusals(&*self.hub.server, &observed, &plan).await;
        if !refused.is_empty() {
            sources.refused = refused;
            plan =
                Observed { placement: &placement, hub, clusters: &clusters, sources: &sources, now }.plan();
        }
        self.write_status(key, &mut placement, &plan.status).await?;
        let mut failures = Vec::new();
        for source in sources.objects.iter().filter(|one| one.of.is_deployments()) {
            match self.write_deployment(key, &source.object, &plan).await {
                // Another Placement may have claimed the Deployment first.
                Err(error) if error.is_conflict() => return Err(error),
                outcome => failures.extend(outcome.err()),
            }
        }
        // A failure for one member must not block the others.
        for cluster in &clusters {
            failures.extend(self.write_work(key, cluster, plan.works.get(&cluster.name)).await.err());
        }
        if let Some(error) = failures.first() {
            if !error.is_already_exists() && !error.is_not_found() {
                self.event(&placement, EventType::Warning, "WriteFailed", chain(error));
            }
            return Ok(After::Delay(limits::RETRY_PERIOD));
        }
        let awaits_members =
            placement.is_deleted_with(kinds::FOREGROUND) && clusters.iter().any(|one| one.work.is_some());
        if is_deleted && plan.deployments.is_empty() && plan.works.is_empty() && !awaits_members {
            set_finalizer(&self.api, &mut placement, false).await?;
        }
        // No watch reports that the last dependent of a deleted workload is gone, that a pod has failed, or
        // that a progress deadline has passed.
        let is_waiting = sources.retained.values().any(|why| *why != Retention::Claims)
            || plan
                .status
                .health
                .iter()
                .any(|one| ![HealthState::Healthy, HealthState::Unknown].contains(&one.state));
        let longest = if is_waiting { limits::RETRY_PERIOD } else { limits::RESYNC_PERIOD };
        Ok(After::Delay(next_pass(&placement).min(longest)))
    }
}

impl Controller {
    fn clusters(&self, key: &ObjectKey) -> Vec<Cluster> {
        let work = kinds::work_name(&key.namespace, &key.name);
        let cluster = |one: crate::Cluster| Cluster {
            is_healthy: one.is_healthy || one.name == self.hub.name,
            work: self.works.find(&names::namespace_of(&one.name), &work),
            labels: Some(one.labels),
            name: one.name,
        };
        self.hub.clusters.list().into_iter().map(cluster).collect()
    }

    /// Returns the names of the Deployments annotated with this Placement.
    fn claimed_deployments(&self, key: &ObjectKey) -> BTreeSet<String> {
        let all = self.deployments.in_namespace(&key.namespace);
        let claimed = all.iter().filter(|one| placed_by(&one.metadata) == Some(&key.name));
        claimed.filter_map(|one| one.metadata.name.clone()).collect()
    }

    async fn read(
        &self,
        key: &ObjectKey,
        placement: &Placement,
        clusters: &[Cluster],
    ) -> Result<Sources, Error> {
        let mut sources = Sources::default();
        let discovery = self.api.discover().await?;
        let resources: BTreeSet<&Resource> = placement.spec.objects.iter().map(|one| &one.of).collect();
        for &of in &resources {
            let selectors: Vec<&ObjectSelector> =
                placement.spec.objects.iter().filter(|one| one.of == *of).collect();
            let read = match access::resolve(&discovery, of) {
                Ok(resource) => self
                    .select(&resource, &key.namespace, &selectors, &mut sources.problems)
                    .await
                    .map_err(|error| chain(&error)),
                Err(why) => Err(why),
            };
            let room = limits::OBJECTS_MAX.saturating_sub(sources.objects.len());
            let too_many = || format!("more than {} objects are selected", limits::OBJECTS_MAX);
            match read.and_then(|objects| if objects.len() > room { Err(too_many()) } else { Ok(objects) }) {
                Ok(objects) => sources
                    .objects
                    .extend(objects.into_iter().map(|object| Manifest::new(of.clone(), object))),
                Err(why) => {
                    sources.problems.push(why);
                    sources.unread.insert(of.clone());
                }
            }
        }
        let included = match placement.spec.include_dependencies {
            true => self.read_dependencies(placement, clusters, &mut sources).await?,
            false => Vec::new(),
        };
        let resources: BTreeSet<&Resource> = resources.into_iter().chain(&included).collect();
        // Check permissions after reading, so that data written after the author lost access is never sent to
        // members.
        if let Some(why) = review::missing_permission(&self.api.0, placement, &resources).await? {
            let unread = resources.into_iter().cloned().collect();
            sources = Sources { unread, is_unauthorized: true, problems: vec![why], ..Sources::default() };
        }
        sources.retained = self.read_retained(&discovery, placement, clusters, &sources).await;
        self.read_deselected(key, placement, &mut sources).await?;
        self.read_deployments(key, &mut sources).await?;
        sources.sampled = self.read_sampled(&key.namespace).await?;
        sources.health = self.read_health(&sources).await;
        let namespace = self.api.find::<Value>(&Target::new(kinds::namespaces(), "", &key.namespace)).await?;
        sources.pod_security =
            namespace.as_ref().and_then(|one| meta::label(one, ENFORCE)).unwrap_or("").to_owned();
        Ok(sources)
    }

    /// Lists a resource's objects that match the selectors, without duplicates.
    async fn select(
        &self,
        resource: &GroupVersionResource,
        namespace: &str,
        selectors: &[&ObjectSelector],
        problems: &mut Vec<String>,
    ) -> Result<Vec<Value>, Error> {
        let names: BTreeSet<&str> = selectors.iter().filter_map(|one| one.name.as_deref()).collect();
        let mut objects: Vec<Value> = Vec::new();
        let scope = Scope { resource: resource.clone(), namespace: namespace.to_owned() };
        let by_labels: BTreeSet<String> =
            selectors.iter().filter_map(|one| one.selector.as_ref()).map(selector_text).collect();
        for labels in &by_labels {
            let room = limits::MATCHES_MAX.saturating_sub(objects.len());
            objects.extend(self.api.list_at_most(&scope, labels, room).await?);
            objects.sort_by(|a, b| meta::name(a).cmp(meta::name(b)));
            objects.dedup_by(|a, b| meta::name(a) == meta::name(b));
        }
        for name in &names {
            if objects.iter().all(|one| meta::name(one) != *name) {
                objects
                    .extend(self.api.find::<Value>(&Target::new(resource.clone(), namespace, name)).await?);
            }
        }
        objects.retain(|object| {
            let meta: ObjectMeta = api::json::from_value(object["metadata"].clone()).unwrap_or_default();
            manifest::is_placeable(object) && selectors.iter().any(|one| one.matches(&meta))
        });
        for name in names.iter().filter(|name| objects.iter().all(|one| meta::name(one) != **name)) {
            let of = resource.group_resource();
            problems.push(format!("{of}/{name} does not exist, or is managed by a controller"));
        }
        self.follow(resource);
        Ok(objects)
    }

    /// Adds the dependencies of the objects, and returns their resources. A dependency that the hub lacks is
    /// not an error, because each member may have its own.
    async fn read_dependencies(
        &self,
        placement: &Placement,
        clusters: &[Cluster],
        sources: &mut Sources,
    ) -> Result<Vec<Resource>, Error> {
        let (namespace, hub, now) = (refs::namespace(placement), self.hub.name.as_str(), clock::now());
        let mut included = Vec::new();
        for name in dependencies::RESOURCES {
            let (of, resource) = (Resource::parse(name), GroupVersionResource::new("", "v1", name));
            let mut names = Observed { placement, hub, clusters, sources, now }.dependency_names(name);
            names.retain(|name| !sources.objects.iter().any(|one| one.of == of && one.name() == name));
            if names.is_empty() || sources.unread.contains(&of) {
                continue;
            }
            if sources.objects.len() + names.len() > limits::OBJECTS_MAX {
                sources
                    .problems
                    .push(format!("more than {} objects are selected or used", limits::OBJECTS_MAX));
                continue;
            }
            for name in &names {
                match self.api.find::<Value>(&Target::new(resource.clone(), namespace, name)).await {
                    Ok(found) => {
                        let found = found.filter(manifest::is_placeable);
                        sources.objects.extend(found.map(|object| Manifest::new(of.clone(), object)));
                    }
                    Err(error) => sources.problems.push(chain(&error)),
                }
            }
            self.follow(&resource);
            included.push(of);
        }
        Ok(included)
    }

    /// Reconciles the Placements that may place an object of this resource whenever it changes.
    fn follow(&self, resource: &GroupVersionResource) {
        let (queue, placements) = (self.queue.clone(), self.placements.clone());
        let of = Resource { group: resource.group.clone(), resource: resource.resource.clone() };
        self.triggers.follow(resource, move |change| {
            let selects = |one: &ObjectSelector| {
                let mut states = change.old.iter().chain(&change.new);
                one.of == of && states.any(|object| one.matches(&object.metadata))
            };
            for placement in placements.in_namespace(&change.key().namespace) {
                let may_use = placement.spec.include_dependencies && dependencies::is_dependency(&of);
                if may_use || placement.spec.objects.iter().any(selects) {
                    queue.add_after(ObjectKey::of(&placement.metadata), limits::BATCH_DELAY);
                }
            }
        });
    }

    /// Adds previously placed Deployments that are no longer selected.
    async fn read_deselected(
        &self,
        key: &ObjectKey,
        placement: &Placement,
        sources: &mut Sources,
    ) -> Result<(), Error> {
        let of = Resource::parse("deployments.apps");
        // If listing Deployments by selector failed, read the already placed ones by name, so that they keep
        // their per-cluster replica counts.
        let is_unread = sources.unread.remove(&of);
        let mut known = self.claimed_deployments(key);
        known.extend(placement.status.workloads.iter().map(|one| one.name.clone()));
        known.retain(|name| !sources.objects.iter().any(|one| one.of == of && one.name() == name));
        for name in known {
            let id = format!("{of}/{name}");
            if !is_unread && sources.retained.get(&id).is_some_and(|why| *why != Retention::Claims) {
                continue;
            }
            let found =
                self.api.find::<Value>(&Target::new(kinds::deployments(), &key.namespace, &name)).await?;
            if let Some(object) = found.filter(|object| !meta::is_terminating(object)) {
                sources.retained.remove(&id);
                sources.objects.push(Manifest::new(of.clone(), object));
                sources.deselected.extend((!is_unread).then_some(name));
            }
        }
        Ok(())
    }

    /// Returns the copies that members must keep although their source is not in `sources`.
    async fn read_retained(
        &self,
        discovery: &Discovery,
        placement: &Placement,
        clusters: &[Cluster],
        sources: &Sources,
    ) -> BTreeMap<String, Retention> {
        let is_active = placement.metadata.deletion_timestamp.is_none();
        let selectors: Vec<&ObjectSelector> = placement
            .spec
            .objects
            .iter()
            .filter(|one| is_active && !sources.unread.contains(&one.of))
            .collect();
        let mut copies: Vec<&Manifest> = clusters.iter().flat_map(Cluster::manifests).collect();
        copies
            .retain(|copy| !sources.objects.iter().any(|one| one.of == copy.of && one.name() == copy.name()));
        // Check one copy of each object. An override may have added claims to only some of them.
        copies.sort_by_cached_key(|copy| (copy.id(), !manifest::has_claims(&copy.object)));
        copies.dedup_by_key(|copy| copy.id());
        let mut retained = BTreeMap::new();
        for copy in copies {
            let mistake = if is_active { sources.mistake(&selectors, &copy.of) } else { None };
            if let Some(why) =
                retention::check(&self.api, discovery, copy, &selectors, mistake.as_deref()).await
            {
                retained.insert(copy.id(), why);
            }
        }
        retained
    }

    /// Drops the Deployments of other Placements, and adds the ReplicaSets of the rest.
    async fn read_deployments(&self, key: &ObjectKey, sources: &mut Sources) -> Result<(), Error> {
        let of = Resource::parse("deployments.apps");
        let Sources { objects, problems, .. } = sources;
        objects.retain(|one| {
            let other = meta::annotation(&one.object, PLACED_BY).filter(|by| one.of == of && *by != key.name);
            problems.extend(other.map(|other| format!("{} belongs to Placement {other}", one.id())));
            other.is_none()
        });
        let resource = GroupVersionResource::new("apps", "v1", "replicasets");
        for deployment in sources.objects.iter().filter(|one| one.of == of) {
            let labels = selector_text(&deployment.object["spec"]["selector"]);
            let mut sets: Vec<Value> = self.api.list(&resource, &key.namespace, &labels).await?;
            sets.retain(|set| sources.sets.iter().all(|known| meta::uid(known) != meta::uid(set)));
            sources.sets.extend(sets);
        }
        let (queue, deployments) = (self.queue.clone(), self.deployments.clone());
        self.triggers.follow(&resource, move |change: &Change<PartialObject>| {
            let namespace = change.key().namespace;
            let owner = refs::controller_of(&change.object().metadata);
            let deployment = owner.and_then(|owner| deployments.find(&namespace, &owner.name));
            if let Some(name) = deployment.as_ref().and_then(|one| placed_by(&one.metadata)) {
                queue.add_after(ObjectKey::new(&namespace, name), limits::BATCH_DELAY);
            }
        });
        Ok(())
    }

    /// Returns the names of the Deployments whose autoscaler needs a pod on the hub. The resync finds changes.
    async fn read_sampled(&self, namespace: &str) -> Result<BTreeSet<String>, Error> {
        let resource = GroupVersionResource::new("autoscaling", "v2", "horizontalpodautoscalers");
        // Placement must also work on a hub that does not serve autoscalers.
        let autoscalers = crate::ignore_not_found(self.api.list::<Value>(&resource, namespace, "").await)?;
        Ok(autoscalers.iter().filter_map(readers::sampled_deployment).map(str::to_owned).collect())
    }

    /// Returns the health of the workloads on the hub itself.
    async fn read_health(&self, sources: &Sources) -> Vec<health::Health> {
        let mut all = Vec::new();
        for source in &sources.objects {
            if health::is_workload(&source.of) {
                let local = report::local_view(source, &sources.sets);
                all.push(health::read(&self.api, &source.of, &local).await);
            }
        }
        all
    }

    async fn write_status(
        &self,
        key: &ObjectKey,
        placement: &mut Placement,
        status: &Status,
    ) -> Result<(), Error> {
        if placement.status == *status {
            return Ok(());
        }
        let patch =
            json!({"metadata": {"resourceVersion": placement.metadata.resource_version}, "status": status});
        let written =
            self.api.0.namespaced::<Placement>(&key.namespace).merge_status(&key.name, &patch).await?;
        let old = std::mem::replace(placement, written).status;
        for cluster in &status.clusters {
            let was_replaced =
                old.clusters.iter().any(|one| one.name == cluster.name && shares::is_replaced(one.state));
            let name = &cluster.name;
            if !was_replaced && cluster.state == State::FailedOver {
                self.failovers.inc();
                let message =
                    format!("Cluster {name} is unreachable; failing over replicas that have no volumes");
                self.event(placement, EventType::Warning, "FailedOver", message);
            } else if was_replaced && cluster.state == State::Healthy {
                self.event(
                    placement,
                    EventType::Normal,
                    "Returned",
                    format!("Cluster {name} recovered and runs its replicas again"),
                );
            }
        }
        for workload in &status.workloads {
            if old.workloads.iter().any(|one| one.name == workload.name && one.shares == workload.shares) {
                continue;
            }
            let shares: Vec<String> =
                workload.shares.iter().map(|(name, share)| format!("{name}={share}")).collect();
            let message = format!("Replicas of Deployment {}: {}", workload.name, shares.join(" "));
            self.event(placement, EventType::Normal, "Scheduled", message);
        }
        Ok(())
    }

    /// Annotates the Deployment with the number of replicas that the hub itself runs, and writes the status
    /// aggregated across clusters.
    async fn write_deployment(&self, key: &ObjectKey, deployment: &Value, plan: &Plan) -> Result<(), Error> {
        let own = ObjectKey::new(&key.namespace, meta::name(deployment));
        let is_claimed = meta::annotation(deployment, PLACED_BY).is_some();
        let Some(placed) = plan.deployments.get(&own.name) else {
            return if is_claimed { release(&self.api, &own).await } else { Ok(()) };
        };
        let share = placed.shares.get(&self.hub.name).copied().unwrap_or(0).to_string();
        let target = target(kinds::deployments(), &own);
        if !is_claimed || meta::annotation(deployment, LOCAL_REPLICAS) != Some(&share) {
            let patch = json!({"metadata": {"resourceVersion": meta::resource_version(deployment),
                "annotations": {PLACED_BY: key.name, LOCAL_REPLICAS: share}}});
            // The patch triggers another reconcile, which writes the status for the new generation.
            return self.api.patch(&target, PatchType::Merge, &patch).await.map(drop);
        }
        if let Some(patch) = report::deployment_status(deployment, placed.sum, placed.wanted, clock::now()) {
            self.api.patch(&target.subresource("status"), PatchType::Merge, &patch).await?;
        }
        Ok(())
    }

    async fn write_work(
        &self,
        key: &ObjectKey,
        cluster: &Cluster,
        wanted: Option<&WorkSpec>,
    ) -> Result<(), Error> {
        let (namespace, name) =
            (names::namespace_of(&cluster.name), kinds::work_name(&key.namespace, &key.name));
        let target = Target::new(kinds::works(), &namespace, &name);
        // An empty Work tells the member to delete the placed objects. The Work is kept until the member
        // confirms the deletion, even if the member is unreachable.
        let empty = WorkSpec::default();
        match (&cluster.work, wanted) {
            (None, None) => Ok(()),
            (Some(work), None) if work.spec == empty && report::is_applied(work) => {
                let ObjectMeta { uid, resource_version, .. } = &work.metadata;
                let (uid, version) = (uid.as_deref().unwrap_or(""), resource_version.as_deref());
                self.api.delete(&target, uid, version, Propagation::Background).await
            }
            (Some(work), _) if work.spec == *wanted.unwrap_or(&empty) => Ok(()),
            // A plan from a stale Work could drop a manifest that must be kept. Test the generation rather
            // than the resource version, so that a member cannot block the update with status writes.
            (Some(work), _) => {
                let spec = wanted.unwrap_or(&empty);
                let patch = json!([{"op": "test", "path": "/metadata/generation", "value": work.metadata.generation},
                    {"op": "replace", "path": "/spec", "value": spec}]);
                self.api.patch(&target, PatchType::Json, &patch).await.map(drop)
            }
            (None, Some(spec)) => {
                let work = json!({"apiVersion": kinds::works().api_version(), "kind": "Work",
                    "metadata": {"namespace": namespace, "name": name}, "spec": spec});
                self.api.create(&target, &work).await.map(drop)
            }
        }
    }

    fn event(&self, placement: &Placement, kind: EventType, reason: &str, message: String) {
        let about = ObjectReference { resource_version: None, ..refs::object_reference(placement) };
        self.recorder.event(&about, kind, reason, message);
    }
}

/// Returns the time until the first failover timer expires, capped at the resync period.
fn next_pass(placement: &Placement) -> Duration {
    let left = placement.status.clusters.iter().filter_map(|cluster| {
        let (failover, since) = (placement.spec.failover?, cluster.since.as_ref()?);
        let seconds = if cluster.state == State::Returning {
            failover.return_after_seconds
        } else {
            failover.after_seconds
        };
        let left = seconds - clock::now().duration_since(since.0).as_secs();
        Some(Duration::from_secs(left.max(1).unsigned_abs()))
    });
    left.fold(limits::RESYNC_PERIOD, Duration::min)
}

async fn release(api: &Access, deployment: &ObjectKey) -> Result<(), Error> {
    let patch = json!({"metadata": {"annotations": {PLACED_BY: null, LOCAL_REPLICAS: null}}});
    api.patch(&target(kinds::deployments(), deployment), PatchType::Merge, &patch).await.map(drop)
}

async fn set_finalizer(api: &Access, placement: &mut Placement, is_wanted: bool) -> Result<(), Error> {
    let mut all = placement.metadata.finalizers.clone().unwrap_or_default();
    if all.iter().any(|one| one == FINALIZER) == is_wanted {
        return Ok(());
    }
    all.retain(|one| one != FINALIZER);
    all.extend(is_wanted.then(|| FINALIZER.to_owned()));
    *placement = api.0.merge_if_unchanged(&*placement, json!({"metadata": {"finalizers": all}})).await?;
    Ok(())
}

fn placed_by(deployment: &ObjectMeta) -> Option<&String> {
    deployment.annotations.as_ref()?.get(PLACED_BY)
}

fn target(resource: GroupVersionResource, key: &ObjectKey) -> Target {
    Target::new(resource, &key.namespace, &key.name)
}
