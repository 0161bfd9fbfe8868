//! A backup controller with three classic bugs. An ordinary test misses them all, and the simulation finds
//! each.
//!
//! Run it with `cargo test -p kontiki --test simulation_tutorial -- --nocapture`.

#![cfg(target_os = "linux")]

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use anyhow::ensure;
use kontiki::{
    Client, Context, ControlPlane, Permissions, Plugin, PluginError, async_trait,
    client::{self, Error, ObjectKey, driver::After, finalizer},
    k8s_openapi::api::{batch::v1::Job, core::v1::Namespace},
    serde_json::{from_value, json},
    simulation::{Faults, Report, Simulation, State},
};
use kube::{
    Api, CustomResource, CustomResourceExt as _, ResourceExt as _,
    api::{DeleteParams, PostParams},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

/// The Jobs run in the operator's namespace, so a Backup cannot own its Job.
const JOBS: &str = "backup-system";
const FINALIZER: &str = "example.com/delete-job";

#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Database", namespaced)]
struct DatabaseSpec {
    engine: String,
}

#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Backup", namespaced, status = "BackupStatus")]
struct BackupSpec {
    database: String,
}

#[derive(Clone, Debug, Deserialize, Serialize, JsonSchema)]
struct BackupStatus {
    job: String,
}

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    GeneratedName,
    TrustedCache,
    FinalizerFirst,
}

struct BackupController(Option<Bug>);

#[async_trait]
impl Plugin for BackupController {
    fn name(&self) -> &str {
        "backups"
    }

    fn permissions(&self) -> Permissions {
        Permissions::new()
            .read::<Database>()
            .read::<Backup>()
            .write::<Backup>()
            .status::<Backup>()
            .read::<Job>()
            .write::<Job>()
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        let (bug, backups) = (self.0, context.informers.get::<Backup>());
        let cached = backups.clone();
        context
            .controller("backups")
            .reconciles(&backups)
            .watches(&context.informers.get::<Database>(), move |change| {
                let backups = cached.list();
                let affected =
                    backups.iter().filter(|backup| backup.spec.database == change.object().name_any());
                affected.map(|backup| ObjectKey::of(&backup.metadata)).collect::<Vec<_>>()
            })
            .run_fn(move |backup, context| reconcile(backup, context, bug));
        Ok(())
    }
}

// ANCHOR: reconcile
async fn reconcile(cached: Arc<Backup>, context: Context, bug: Option<Bug>) -> Result<After, Error> {
    let (client, namespace, name) =
        (&context.client, cached.namespace().unwrap_or_default(), cached.name_any());
    let backups = client.namespaced::<Backup>(&namespace);
    // The cache may not show our own last write yet.
    let Some(mut backup) = backups.get_opt(&name).await? else {
        return Ok(After::Change);
    };
    if backup.metadata.deletion_timestamp.is_some() {
        clean_up(client, &backup, bug).await?;
    } else if !backup.finalizers().iter().any(|name| name == FINALIZER) {
        finalizer::add(client, &backup, FINALIZER).await?;
    } else if is_database_gone(&context, &namespace, &backup.spec.database, bug).await? {
        backups.delete_with(&name, &client::DeleteParams::of_uid(&uid(&backup))).await?;
    } else if backup.status.is_none() {
        backup.status = Some(BackupStatus { job: start_job(client, &backup, bug).await? });
        client.update_status(&backup).await?;
    }
    // A cache that missed the creation of a Database may also miss its deletion, so look again later.
    Ok(After::Delay(Duration::from_secs(20)))
}
// ANCHOR_END: reconcile

// ANCHOR: start_job
async fn start_job(client: &Client, backup: &Backup, bug: Option<Bug>) -> Result<String, Error> {
    let mut job = job_for(backup);
    if bug == Some(Bug::GeneratedName) {
        job.metadata.generate_name = Some("backup-".to_owned());
        return Ok(client.create(&job).await?.name_any());
    }
    // The fix: every attempt uses the same name.
    job.metadata.name = Some(format!("backup-{}", uid(backup)));
    match client.create(&job).await {
        Err(error) if !error.is_already_exists() => Err(error),
        _ => Ok(job.name_any()),
    }
}
// ANCHOR_END: start_job

// ANCHOR: is_database_gone
async fn is_database_gone(
    context: &Context,
    namespace: &str,
    name: &str,
    bug: Option<Bug>,
) -> Result<bool, Error> {
    let is_missing = context.informers.get::<Database>().find(namespace, name).is_none();
    if bug == Some(Bug::TrustedCache) {
        return Ok(is_missing);
    }
    // The fix: ask the API server before doing something irreversible.
    Ok(is_missing && context.client.namespaced::<Database>(namespace).get_opt(name).await?.is_none())
}
// ANCHOR_END: is_database_gone

// ANCHOR: clean_up
async fn clean_up(client: &Client, backup: &Backup, bug: Option<Bug>) -> Result<(), Error> {
    if bug == Some(Bug::FinalizerFirst) {
        finalizer::remove(client, backup, FINALIZER).await?;
        return delete_jobs(client, backup).await;
    }
    // The fix: the finalizer records unfinished work, so it is removed last.
    delete_jobs(client, backup).await?;
    finalizer::remove(client, backup, FINALIZER).await
}
// ANCHOR_END: clean_up

async fn delete_jobs(client: &Client, backup: &Backup) -> Result<(), Error> {
    let with_pods = client::DeleteParams::background();
    for job in client.namespaced::<Job>(JOBS).list_labeled(&format!("backup={}", uid(backup))).await? {
        client.namespaced::<Job>(JOBS).delete_with(&job.name_any(), &with_pods).await?;
    }
    Ok(())
}

fn job_for(backup: &Backup) -> Job {
    let container = json!({"name": "dump", "image": "example.com/dump:1", "args": [backup.spec.database]});
    let spec = json!({"template": {"spec": {"restartPolicy": "Never", "containers": [container]}}});
    let metadata = json!({"namespace": JOBS, "labels": {"backup": uid(backup)}});
    from_value(json!({"metadata": metadata, "spec": spec})).expect("it is a Job")
}

fn uid(backup: &Backup) -> String {
    backup.uid().unwrap_or_default()
}

// ANCHOR: workload
/// Backs up three databases, and then deletes two of them.
async fn workload(client: kube::Client) -> anyhow::Result<()> {
    let databases = Api::<Database>::default_namespaced(client.clone());
    let backups = Api::<Backup>::default_namespaced(client.clone());
    let post = PostParams::default();
    Api::<Namespace>::all(client).create(&post, &from_value(json!({"metadata": {"name": JOBS}}))?).await?;
    for name in ["orders", "users", "logs"] {
        databases.create(&post, &Database::new(name, DatabaseSpec { engine: "postgres".into() })).await?;
        sleep(Duration::from_millis(500)).await;
        backups.create(&post, &Backup::new(name, BackupSpec { database: name.into() })).await?;
        while backups.get(name).await?.status.is_none() {
            sleep(Duration::from_millis(250)).await;
        }
    }
    for name in ["users", "logs"] {
        databases.delete(name, &DeleteParams::default()).await?;
    }
    Ok(())
}
// ANCHOR_END: workload

// ANCHOR: ordinary
#[tokio::test]
async fn an_ordinary_test_passes_with_each_bug() -> anyhow::Result<()> {
    for bug in [Bug::GeneratedName, Bug::TrustedCache, Bug::FinalizerFirst] {
        let builder = ControlPlane::builder().in_memory().without_controllers().without_scheduler();
        let server = builder
            .crd(Database::crd())
            .crd(Backup::crd())
            .plugin(BackupController(Some(bug)))
            .start()
            .await?;
        let client = server.client();
        let test = async {
            workload(server.kube_client()).await?;
            while client.all::<Backup>().list().await?.len() != 1
                || client.all::<Job>().list().await?.len() != 1
            {
                sleep(Duration::from_millis(50)).await;
            }
            anyhow::Ok(())
        };
        tokio::time::timeout(Duration::from_secs(120), Box::pin(test)).await??;
    }
    Ok(())
}
// ANCHOR_END: ordinary

// ANCHOR: checks
fn one_job_per_backup(state: &State) -> anyhow::Result<()> {
    let mut backups = BTreeSet::new();
    for job in state.list::<Job>() {
        ensure!(backups.insert(job.labels()["backup"].clone()), "{} is a duplicate", job.name_any());
    }
    Ok(())
}

fn needed_backups_are_kept(state: &State) -> anyhow::Result<()> {
    for backup in state.list::<Backup>().iter().filter(|backup| backup.metadata.deletion_timestamp.is_some())
    {
        let name = &backup.spec.database;
        ensure!(state.get::<Database>("default", name).is_none(), "the database {name} still exists");
    }
    Ok(())
}

fn one_backup_and_one_job_remain(state: &State) -> anyhow::Result<()> {
    let (backups, jobs) = (state.list::<Backup>().len(), state.list::<Job>().len());
    ensure!((backups, jobs) == (1, 1), "Backups: {backups}, Jobs: {jobs}");
    Ok(())
}
// ANCHOR_END: checks

// ANCHOR: simulation
kontiki::simulation::install!();

fn simulation(bug: Option<Bug>) -> Simulation {
    Simulation::new()
        // No check needs pods, and runs are faster without the built-in controllers.
        .configure(|server| server.without_controllers().without_scheduler())
        .crd(Database::crd())
        .crd(Backup::crd())
        .plugin(move || BackupController(bug))
        .always("one job per backup", one_job_per_backup)
        .always("needed backups are kept", needed_backups_are_kept)
        .eventually("nothing leaks", one_backup_and_one_job_remain)
        .convergence_timeout(Duration::from_secs(30))
}

#[test]
fn the_fixed_controller_survives_faults() {
    // A short search that also kills store leaders.
    simulation(None).faults(Faults::all().single_max(5)).seeds(0..8).run(workload);
}
// ANCHOR_END: simulation

mod nightly {
    #[test]
    fn the_fixed_controller_survives_every_single_fault() {
        super::simulation(None).run(super::workload);
    }
}

fn find(bug: Bug, check: &str) -> Report {
    let report = simulation(Some(bug)).seeds(0..40).try_run(workload).expect_err("the bug is found");
    println!("{report}");
    assert_eq!((report.check.as_str(), report.faults.len()), (check, 1));
    report
}

#[test]
fn the_simulation_finds_the_duplicate() {
    find(Bug::GeneratedName, "one job per backup");
}

#[test]
fn the_simulation_finds_the_wrong_deletion() {
    let report = find(Bug::TrustedCache, "needed backups are kept");
    assert!(report.faults[0].starts_with("caches of databases are stale"));
}

#[test]
fn the_simulation_finds_the_leak() {
    find(Bug::FinalizerFirst, "nothing leaks");
}
