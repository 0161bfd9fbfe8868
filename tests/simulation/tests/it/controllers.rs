//! Searches for bugs in the built-in controllers, as a user would in a plugin.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use kontiki::{
    Context, Permissions, Plugin, PluginError,
    k8s_openapi::api::{
        apps::v1::ReplicaSet,
        core::v1::{Endpoints, Pod},
        discovery::v1::EndpointSlice,
    },
    kube::{
        Api, Client,
        api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch, PatchParams},
    },
    simulation::{Faults, Simulation, State},
};
use serde_json::{Value, json};

/// A built-in controller with its own leader election.
struct Standalone(Arc<dyn Plugin>);

#[kontiki::async_trait]
impl Plugin for Standalone {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn permissions(&self) -> Permissions {
        self.0.permissions()
    }

    fn warm_up(&self, context: &Context) {
        self.0.warm_up(context);
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        self.0.run(context).await
    }
}

/// Moves one controller out of the server, so that its requests get faults.
fn simulation(name: &'static str) -> Simulation {
    let others = move |options: &mut kontiki::Options| {
        options.enabled_controllers = vec!["*".to_owned(), format!("-{name}")];
    };
    let controller = move || {
        let all = controllers::all(Default::default()).expect("the defaults are valid");
        Standalone(all.into_iter().find(|one| one.name() == name).expect("the controller exists"))
    };
    Simulation::new()
        .nodes(1)
        .configure(move |server| server.configure(others))
        .plugin(controller)
        // A Deployment's history depends on which of the workload's changes the controller saw.
        .ignore("ReplicaSet")
        .ignore("Deployment.metadata.annotations.deployment.kubernetes.io/revision")
        .ignore("Deployment.status.conditions")
        .faults(Faults::default().single_max(0))
        .seeds(0..12)
        .convergence_timeout(Duration::from_secs(40))
}

/// Limits the pods that are not terminating.
fn pods(range: std::ops::RangeInclusive<usize>) -> impl Fn(&State) -> Result<()> {
    move |state| {
        let count =
            state.list::<Pod>().iter().filter(|pod| pod.metadata.deletion_timestamp.is_none()).count();
        ensure!(range.contains(&count), "there are {count} pods");
        Ok(())
    }
}

/// The workload's object of one kind.
struct Object(Api<DynamicObject>, ApiResource);

impl Object {
    fn new(client: &Client, group: &str, kind: &str) -> Self {
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind));
        Self(Api::default_namespaced_with(client.clone(), &resource), resource)
    }

    /// Applies a spec, and then waits for less time than a fault lasts, so that changes overlap with faults.
    async fn apply(&self, spec: Value) -> Result<()> {
        let object = json!({"apiVersion": self.1.api_version, "kind": self.1.kind, "spec": spec});
        self.0.patch("web", &PatchParams::apply("workload"), &Patch::Apply(object)).await?;
        tokio::time::sleep(Duration::from_secs(2)).await;
        Ok(())
    }

    async fn delete(&self, parameters: DeleteParams) -> Result<()> {
        self.0.delete("web", &parameters).await?;
        while self.0.get_opt("web").await?.is_some() {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        Ok(())
    }
}

fn replicas(count: u32, image: &str) -> Value {
    let (labels, spec) = (json!({"app": "web"}), json!({"containers": [{"name": "web", "image": image}]}));
    let template = json!({"metadata": {"labels": labels}, "spec": spec});
    json!({"replicas": count, "selector": {"matchLabels": labels}, "template": template})
}

/// Creates and deletes a workload, creates it again under the same name, updates it, and scales it down.
async fn roll_out(client: Client, kind: &str) -> Result<()> {
    let workload = Object::new(&client, "apps", kind);
    workload.apply(replicas(1, "web:1")).await?;
    workload.delete(DeleteParams::foreground()).await?;
    for (count, image) in [(2, "web:1"), (2, "web:2"), (1, "web:2")] {
        workload.apply(replicas(count, image)).await?;
    }
    Ok(())
}

fn check_rollout(controller: &'static str, kind: &'static str, pods_max: usize) {
    simulation(controller)
        .always("surge", pods(0..=pods_max))
        .eventually("replicas", pods(1..=1))
        .run(move |client| roll_out(client, kind));
}

fn endpoints_match_pods(state: &State) -> Result<()> {
    let pods: Vec<_> = state.list::<Pod>().into_iter().map(|pod| pod.metadata.uid).collect();
    let slices = state.list::<EndpointSlice>().into_iter().flat_map(|slice| slice.endpoints).flatten();
    let slices: Vec<_> = slices.filter_map(|endpoint| Some(endpoint.target_ref?.uid)).collect();
    let subsets = state.list::<Endpoints>().into_iter().filter_map(|endpoints| endpoints.subsets).flatten();
    let legacy = subsets.filter_map(|subset| subset.addresses).flatten();
    let legacy: Vec<_> = legacy.filter_map(|address| Some(address.target_ref?.uid)).collect();
    ensure!(pods.len() == 1 && slices == pods && legacy == pods, "{slices:?} and {legacy:?} for {pods:?}");
    Ok(())
}

mod nightly {
    use super::{
        BTreeSet, DeleteParams, Faults, Object, ReplicaSet, State, check_rollout, endpoints_match_pods, json,
        pods, replicas, simulation,
    };

    #[test]
    fn the_deployment_controller_survives_faults() {
        check_rollout("deployment", "Deployment", 3);
    }

    #[test]
    fn a_lagging_cache_causes_no_surplus_replica_sets() {
        let seen = parking_lot::Mutex::new(BTreeSet::new());
        simulation("deployment")
            .faults(Faults::none().stale_caches().per_run(1))
            .seeds(1..2)
            .always("surge", pods(0..=3))
            .always("revisions", move |state: &State| {
                let mut seen = seen.lock();
                seen.extend(state.list::<ReplicaSet>().into_iter().map(|set| set.metadata.uid));
                if seen.len() > 2 { Err("a ReplicaSet was created again") } else { Ok(()) }
            })
            .run(|client| async move {
                let deployment = Object::new(&client, "apps", "Deployment");
                deployment.apply(replicas(2, "web:1")).await?;
                deployment.apply(replicas(2, "web:2")).await?;
                deployment.delete(DeleteParams::background()).await
            });
    }

    #[test]
    fn the_replicaset_controller_survives_faults() {
        // As upstream, a lost response together with a stale cache creates surplus pods for a while.
        check_rollout("replicaset", "Deployment", usize::MAX);
    }

    #[test]
    fn the_statefulset_controller_survives_faults() {
        check_rollout("statefulset", "StatefulSet", 2);
    }

    #[test]
    fn the_job_controller_survives_faults() {
        let simulation = simulation("job").always("completions", pods(0..=2));
        simulation.eventually("completions", pods(2..=2)).run(|client| async move {
            let pod = json!({"restartPolicy": "Never", "containers": [{"name": "web", "image": "web:1"}]});
            let job = Object::new(&client, "batch", "Job");
            job.apply(json!({"template": {"spec": pod}})).await?;
            job.delete(DeleteParams::foreground()).await?;
            job.apply(json!({"completions": 2, "template": {"spec": pod}})).await
        });
    }

    #[test]
    fn the_endpointslice_controller_survives_faults() {
        // How often endpoints are created depends on the cache, so only the result is checked.
        let simulation = simulation("endpointslice").ignore("Endpoints").ignore("EndpointSlice");
        simulation.eventually("endpoints", endpoints_match_pods).run(|client| async move {
            let (service, set) =
                (Object::new(&client, "", "Service"), Object::new(&client, "apps", "ReplicaSet"));
            let spec = json!({"selector": {"app": "web"}, "ports": [{"port": 80}]});
            service.apply(spec.clone()).await?;
            set.apply(replicas(2, "web:1")).await?;
            service.delete(DeleteParams::background()).await?;
            service.apply(spec).await?;
            set.apply(replicas(1, "web:1")).await
        });
    }

    #[test]
    fn the_garbage_collector_survives_faults() {
        simulation("garbagecollector").eventually("one orphan", pods(1..=1)).run(|client| async move {
            let set = Object::new(&client, "apps", "ReplicaSet");
            for deletion in [DeleteParams::background(), DeleteParams::foreground(), DeleteParams::orphan()] {
                set.apply(replicas(1, "web:1")).await?;
                set.delete(deletion).await?;
            }
            anyhow::Ok(())
        });
    }
}
