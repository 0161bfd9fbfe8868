//! An application that embeds Kontiki and configures its own process-wide settings. Reports every failed
//! check.

mod admission;
mod backup;
mod controller;
mod json;
mod process;
mod replicas;
mod scheduler;
mod simulation;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use kontiki::{
    Context, ControlPlane,
    api::Reason,
    k8s_openapi::api::core::v1::{Node, Pod, Secret},
    serde_json::json,
    store,
    testing::Cluster,
};
use kube::{
    Api, CustomResourceExt as _, ResourceExt as _,
    api::{DeleteParams, Patch, PatchParams, PostParams},
};
use tokio::{sync::mpsc, time::timeout};

use crate::{
    admission::RequireOwner,
    backup::{Backup, BackupSpec, BackupStatus, DISK},
    controller::BackupController,
    scheduler::NearData,
};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Timeout per step, generous enough for an unoptimized build on a busy machine.
const STEP_MAX: Duration = Duration::from_secs(120);

fn main() -> Result {
    let mut failed = Vec::new();
    let mut check =
        |name: &'static str, check: &dyn Fn() -> Result| match catch_unwind(AssertUnwindSafe(check)) {
            Ok(Ok(())) => println!("ok: {name}"),
            Ok(Err(error)) => failed.push(format!("{name}: {error:?}")),
            Err(_) => failed.push(format!("{name}: panicked")),
        };
    // Run the simulation first, because it starts a child process that runs `main` again up to this point.
    check("simulation", &simulation::the_controller_survives_one_seed);
    check("replicas", &replicas::three_replicas_are_linearizable);
    process::record_logs();
    check("failover", &plugins_work_and_fail_over);
    {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let _context = runtime.enter();
        let control_plane = ControlPlane::builder().crd(json::definition());
        let cluster = runtime.block_on(Cluster::builder().control_plane(control_plane).start())?;
        macro_rules! check_api {
            ($check:path) => {
                check(stringify!($check), &|| {
                    runtime.block_on(timeout(STEP_MAX, $check(cluster.client()?)))?
                })
            };
        }
        check_api!(json::a_write_without_changes_keeps_the_resource_version);
        check_api!(json::keys_are_stored_in_order);
        check_api!(json::fractions_are_numbers_in_every_encoding);
        check_api!(json::a_large_object_is_stored);
        check_api!(process::the_binary_and_the_library_both_sign_tokens);
    }
    check("log targets", &process::the_log_has_no_routine_messages_of_openraft);
    check("log level", &process::trace_events_are_compiled);
    check("rustls", &process::no_rustls_provider_is_installed);
    check("signals", &process::no_signal_handler_is_installed);
    if failed.is_empty() { Ok(()) } else { Err(failed.join("; ").into()) }
}

/// Runs three servers with a CRD, a controller, an admission plugin and a scheduler plugin. Then kills the
/// server that is the controller's leader, and checks that another server takes over and that the former
/// leader can no longer write.
#[tokio::main]
async fn plugins_work_and_fail_over() -> Result {
    let (sender, mut terms) = mpsc::channel(8);
    let control_plane = ControlPlane::builder()
        .crd(Backup::crd())
        .plugin(BackupController { terms: sender })
        .admission(RequireOwner)
        .scheduler_plugin(NearData)
        .without_controller("cronjob");
    let mut cluster = Cluster::builder().control_plane(control_plane).servers(3).nodes(3).start().await?;
    let user = User::new(cluster.client()?);

    let first = timeout(STEP_MAX, terms.recv()).await?.ok_or("no controller leads")?;
    admission_refuses_a_backup_without_owner(&user).await?;
    the_controller_starts_a_pod(&user, "monday", &first).await?;
    the_scheduler_waits_for_the_disk(&user, "monday").await?;
    the_controller_has_only_its_declared_permissions(&first).await?;

    cluster.kill(first.instance()).await?;
    println!("killed {}, which led the controller", first.instance());

    let second = timeout(STEP_MAX, terms.recv()).await?.ok_or("no controller took over")?;
    assert_ne!(second.instance(), first.instance());
    the_controller_starts_a_pod(&user, "tuesday", &second).await?;
    the_old_term_cannot_write(&first, &second).await?;
    the_pod_goes_with_its_backup(&user, "monday").await
}

async fn admission_refuses_a_backup_without_owner(user: &User) -> Result {
    let backup = Backup::new("nobodys", BackupSpec { disk: "photos".into() });
    let refusal = user.backups.create(&PostParams::default(), &backup).await.expect_err("it has no owner");
    assert!(refusal.to_string().contains("a backup needs the label owner"), "{refusal}");
    println!("the admission plugin refused a backup without an owner");
    Ok(())
}

async fn the_controller_starts_a_pod(user: &User, name: &str, term: &Context) -> Result {
    let mut backup = Backup::new(name, BackupSpec { disk: "photos".into() });
    backup.labels_mut().insert("owner".into(), "ann".into());
    user.backups.create(&PostParams::default(), &backup).await?;
    let status = eventually("the status", async || user.backups.get(name).await.ok()?.status).await?;
    assert_eq!(status.started_by, term.instance());
    user.pods.get(name).await?;
    println!("the controller on {} started the pod {name}", status.started_by);
    Ok(())
}

async fn the_scheduler_waits_for_the_disk(user: &User, name: &str) -> Result {
    let is_held_back = async || {
        let conditions = user.pods.get(name).await.ok()?.status?.conditions?;
        let why = conditions.into_iter().find(|condition| condition.type_ == "PodScheduled")?.message?;
        why.contains("3 node(s) didn't have the disk").then_some(())
    };
    eventually("the pod to be unschedulable", is_held_back).await?;

    let label = Patch::Merge(json!({"metadata": {"labels": {DISK: "photos"}}}));
    user.nodes.patch("node-2", &PatchParams::default(), &label).await?;
    let node = eventually("the binding", async || user.pods.get(name).await.ok()?.spec?.node_name).await?;
    assert_eq!(node, "node-2");
    println!("the scheduler plugin held the pod back until {node} had the disk");
    Ok(())
}

async fn the_controller_has_only_its_declared_permissions(term: &Context) -> Result {
    let refusal =
        term.client.namespaced::<Secret>("default").list().await.expect_err("it did not declare Secrets");
    assert!(refusal.is(Reason::Forbidden), "{refusal:?}");
    println!("the controller may not read Secrets");
    Ok(())
}

/// Checks that a running server rejects writes from a controller's former leadership term. A paused or
/// partitioned leader may still believe that it leads, so the server itself must enforce the fencing.
async fn the_old_term_cannot_write(old: &Context, new: &Context) -> Result {
    let mut backup = new.client.namespaced::<Backup>("default").get("monday").await?;
    backup.status = Some(BackupStatus { started_by: "somebody else".into() });
    let former_leader = new.client.clone().fenced(old.fence().cloned());
    let refusal = former_leader.update_status(&backup).await.expect_err("its term is over");
    assert!(refusal.is_conflict(), "{refusal:?}");
    // The same write succeeds in the current term, which proves that fencing caused the rejection.
    new.client.update_status(&backup).await?;
    println!("a write under the fence of {} was refused", old.instance());
    Ok(())
}

async fn the_pod_goes_with_its_backup(user: &User, name: &str) -> Result {
    user.backups.delete(name, &DeleteParams::default()).await?;
    eventually("the pod to go", async || user.pods.get_opt(name).await.ok().filter(Option::is_none)).await?;
    println!("the garbage collector deleted the pod {name} with its backup");
    Ok(())
}

/// A cluster user with plain kube-rs clients.
struct User {
    backups: Api<Backup>,
    pods: Api<Pod>,
    nodes: Api<Node>,
}

impl User {
    fn new(client: kube::Client) -> Self {
        Self {
            backups: Api::default_namespaced(client.clone()),
            pods: Api::default_namespaced(client.clone()),
            nodes: Api::all(client),
        }
    }
}

/// Polls `check` until it returns `Some`.
async fn eventually<T>(what: &str, check: impl AsyncFn() -> Option<T>) -> Result<T> {
    let polling = async {
        loop {
            if let Some(found) = check().await {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(STEP_MAX, polling).await.map_err(|_| format!("timed out waiting for {what}").into())
}
