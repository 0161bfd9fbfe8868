//! Tests `kontiki::simulation::Simulation` with kube-rs controllers, the built-in controllers and user
//! errors.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::StreamExt;
use kontiki::k8s_openapi::api::apps::v1::ReplicaSet;
use kontiki::k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use kontiki::kube::runtime::{Controller, controller::Action, watcher};
use kontiki::kube::{self, Api, Client, api::PostParams};
use kontiki::simulation::{Faults, Report, Simulation, State};
use kontiki::{Context, Permissions, Plugin, PluginError};
use serde_json::{from_value, json};

kontiki::simulation::install!();

fn small() -> Simulation {
    Simulation::new()
        .servers(1)
        .configure(|server| server.generic().without_controllers())
        .convergence_timeout(Duration::from_secs(15))
        .always("one secret", |state: &State| if secrets(state) > 1 { Err("there are more") } else { Ok(()) })
}

fn secrets(state: &State) -> usize {
    state
        .list::<Secret>()
        .iter()
        .filter(|secret| secret.metadata.namespace.as_deref() == Some("default"))
        .count()
}

async fn create_named(client: Client, name: String) -> Result<()> {
    let map: ConfigMap = from_value(json!({"metadata": {"name": name}}))?;
    Api::<ConfigMap>::default_namespaced(client).create(&PostParams::default(), &map).await?;
    Ok(())
}

pub async fn create_map(client: Client) -> Result<()> {
    create_named(client, "a".to_owned()).await
}

/// Runs a controller that creates a Secret for each ConfigMap, with the metadata field `field` set to `copy`.
async fn controller(client: Client, field: &'static str) {
    let reconcile = move |_: Arc<ConfigMap>, secrets: Arc<Api<Secret>>| async move {
        let secret: Secret = from_value(json!({"metadata": {field: "copy"}})).expect("it is a Secret");
        match secrets.create(&PostParams::default(), &secret).await {
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(Action::await_change()),
            created => created.map(|_| Action::await_change()),
        }
    };
    Controller::new(Api::<ConfigMap>::default_namespaced(client.clone()), watcher::Config::default())
        .run(reconcile, retry, Arc::new(Api::<Secret>::default_namespaced(client)))
        .for_each(|_| async {})
        .await;
}

fn retry(_: Arc<ConfigMap>, _: &kube::Error, _: Arc<Api<Secret>>) -> Action {
    Action::requeue(Duration::from_secs(1))
}

#[track_caller]
pub fn assert_fails(result: Result<(), Report>, check: &str, text: &str) {
    let report = result.expect_err("the simulation fails");
    assert!(report.check == check && report.to_string().contains(text), "{report}");
}

#[test]
fn a_failure_of_a_kube_controller_is_shrunk_and_replays_in_another_process() {
    let run = |faults: Faults| {
        small()
            .controller("copier", |client| controller(client, "generateName"))
            .faults(faults)
            .seeds(3..4)
            .try_run(create_map)
    };
    let report = run(Faults::none().lost_responses().single_max(0)).unwrap_err();
    assert_eq!(report.faults, ["the response to `create secrets` is lost"], "{report}");
    assert!(report.to_string().contains("replay: KONTIKI_SEED=3 cargo test"), "{report}");
    assert_eq!(run(Faults::none().lost_responses().single_max(0)), Err(report));
    assert_fails(run(Faults::none().lost_responses()), "one secret", "replay: KONTIKI_PLAN=0 cargo test");
    assert_fails(run(Faults::none().crashes()), "one secret", "FAULT copier is killed");
}

#[test]
fn an_idempotent_kube_controller_passes() {
    small()
        .controller("copier", |client| controller(client, "name"))
        .eventually("copied", |state: &State| if secrets(state) == 1 { Ok(()) } else { Err("no secret") })
        .convergence_timeout(Duration::from_secs(120))
        .seeds(0..3)
        .run(create_map);
}

/// In a forked process, a newly spawned thread reuses the test thread's stack. Overwriting that stack must
/// not corrupt the simulation.
#[test]
fn blocking_work_leaves_the_simulation_intact() {
    let workload = |client: Client| async move {
        tokio::task::spawn_blocking(|| std::hint::black_box(&mut [0xff_u8; 256 << 10]).len()).await?;
        create_map(client).await
    };
    small().faults(Faults::none()).seeds(1..2).run(workload);
}

#[test]
fn nondeterminism_is_reported() {
    let workload = |client: Client| async move {
        create_map(client.clone()).await?;
        let name = format!("pid-{}", std::process::id());
        // The simulation's timeline records the object name of each delete request, so a name that contains
        // the PID makes two runs of one seed differ.
        _ = Api::<ConfigMap>::default_namespaced(client).delete(&name, &Default::default()).await;
        anyhow::Ok(())
    };
    assert_fails(small().try_run(workload), "determinism", "delete configmaps pid-");
}

#[test]
fn setup_mistakes_are_failures() {
    assert_fails(small().seeds(0..0).try_run(create_map), "setup", "one seed");
    let crd = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "broken"}});
    assert_fails(small().crd(crd).try_run(create_map), "setup", "broken");
    assert_fails(
        small().try_run(|client| create_named(client, "Not_Valid".to_owned())),
        "workload",
        "Not_Valid",
    );
    assert_fails(small().try_run(|_| std::future::pending::<Result<()>>()), "workload", "within the timeout");
    assert_fails(small().controller("lazy", |_| async {}).try_run(create_map), "ended", "lazy");
    assert_fails(small().faults(Faults::none().crashes()).try_run(create_map), "setup", "no request");
}

struct Unauthorized;

#[kontiki::async_trait]
impl Plugin for Unauthorized {
    fn name(&self) -> &str {
        "unauthorized"
    }

    fn permissions(&self) -> Permissions {
        Permissions::new()
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        _ = context.client.all::<Secret>().list().await;
        Ok(())
    }
}

#[test]
fn a_missing_permission_is_named() {
    assert_fails(small().plugin(|| Unauthorized).try_run(create_map), "permissions", "secrets");
}

mod nightly {
    use super::{
        Api, Client, Faults, Pod, PostParams, ReplicaSet, Result, Simulation, State, ensure, from_value, json,
    };

    async fn create_replica_set(client: Client) -> Result<()> {
        let labels = json!({"app": "web"});
        let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "web"}]}});
        let spec = json!({"replicas": 3, "selector": {"matchLabels": labels}, "template": template});
        let set: ReplicaSet = from_value(json!({"metadata": {"name": "web"}, "spec": spec}))?;
        Api::<ReplicaSet>::default_namespaced(client).create(&PostParams::default(), &set).await?;
        Ok(())
    }

    fn three_pods_are_ready(state: &State) -> Result<()> {
        let ready = state.get::<ReplicaSet>("default", "web").and_then(|set| set.status?.ready_replicas);
        let pods = state.list::<Pod>().len();
        ensure!((ready, pods) == (Some(3), 3), "{ready:?} of {pods} pods are ready");
        Ok(())
    }

    #[test]
    fn a_replica_set_converges() {
        Simulation::new()
            .nodes(2)
            .faults(Faults::all())
            .eventually("ready", three_pods_are_ready)
            .seeds(0..4)
            .run(create_replica_set);
    }
}
