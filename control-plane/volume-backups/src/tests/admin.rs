//! Tests of the report and of the administrator's client. The tests play the controller.

use std::{sync::Arc, time::Duration};

use client::{Client, fake, local_volumes::PROVISIONER, refs, volumes::PROVISIONED_BY};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::{
    Report, Summary,
    admin::{Error, Observer, Volumes},
    resources::{BackupLocation, Conditions, Phase, VolumeBackup, VolumeOperation},
    summary::Objects,
};

const NOW: i64 = 100_000;

fn parse<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

fn ago(seconds: i64) -> Value {
    jiff::Timestamp::from_second(NOW - seconds).unwrap().to_string().into()
}

/// The volumes `a`, `b` and `c`, a healthy location, and two backups of `a` that are 10 and 20 seconds old.
fn objects() -> Objects {
    let (mut all, mut conditions) = (Objects::default(), Conditions::default());
    for type_ in [BackupLocation::REMOTE, BackupLocation::REACHABLE, VolumeBackup::RESTORABLE] {
        conditions.set(type_, true, "", "");
    }
    for name in ["a", "b", "c"] {
        let claim = json!({"namespace": "ns", "name": name});
        let metadata = json!({"name": name, "annotations": {PROVISIONED_BY: PROVISIONER}});
        all.claims.push(parse(json!({"metadata": claim, "spec": {"volumeName": name}})));
        all.volumes.push(parse(json!({"metadata": metadata, "spec": {"claimRef": claim}})));
    }
    let status = json!({"url": "s3://b", "checkTime": ago(0), "conditions": conditions});
    all.locations.push(parse(json!({"metadata": {"name": BackupLocation::NAME}, "status": status})));
    for age in [10, 20] {
        all.backups.push(parse(json!({"spec": {"volume": "a", "time": ago(age)}, "status": status})));
    }
    all
}

fn summary_of_a(all: &Objects) -> Summary {
    Report::new(all, NOW).volumes.into_iter().find(|volume| volume.name == "a").unwrap()
}

#[test]
fn only_a_checked_backup_in_a_remote_location_protects_a_volume() {
    fn fail(all: &mut Objects, type_: &str) {
        all.locations[0].status.conditions.set(type_, false, "", &format!("not {type_}"));
    }
    fn damage(backup: &mut VolumeBackup) {
        backup.status.conditions.set(VolumeBackup::RESTORABLE, false, "", "damaged");
    }
    #[track_caller]
    fn check(change: fn(&mut Objects), expected: Result<u64, &str>, location_faults: usize) {
        let mut all = objects();
        change(&mut all);
        let found = summary_of_a(&all);
        assert_eq!((found.backup_age_seconds, found.unprotected.as_deref()), (expected.ok(), expected.err()));
        assert_eq!(Report::new(&all, NOW).location_faults.len(), location_faults);
    }
    let unchecked = Err("the backup location has not been checked recently");
    check(|_| {}, Ok(10), 0);
    check(|all| damage(&mut all.backups[0]), Ok(20), 0);
    check(|all| all.backups[0].status.rejected = true, Ok(20), 0);
    check(|all| all.backups.iter_mut().for_each(damage), Err("damaged"), 0);
    check(|all| all.backups[0].spec.time = parse(ago(-NOW)), Ok(20), 0);
    check(|all| all.backups.clear(), Err("it has no backup"), 0);
    check(|all| fail(all, BackupLocation::HAS_SPACE), Ok(10), 1);
    check(|all| fail(all, BackupLocation::REMOTE), Err("not Remote"), 0);
    check(|all| fail(all, BackupLocation::REACHABLE), Err("not Reachable"), 1);
    check(|all| all.locations[0].status.check_time = parse(ago(NOW)), unchecked, 1);
    check(|all| all.locations.clear(), unchecked, 0);
}

#[test]
fn the_last_backup_is_shown_even_if_it_does_not_protect_the_volume() {
    let mut all = objects();
    all.locations[0].status.conditions.set(BackupLocation::REMOTE, false, "", "not remote");
    let text = summary_of_a(&all).to_string();
    assert!(text.ends_with("last backup: 0h00m ago; not protected: not remote"), "{text}");
}

#[test]
fn a_failure_is_reported_until_a_real_operation_succeeds() {
    let mut all = objects();
    for (age, mut spec, phase, expected) in [
        (5, json!({}), "Failed", Some("5")),
        (4, json!({"dryRun": true}), "Succeeded", Some("5")),
        (3, json!({}), "Succeeded", None),
        (2, json!({"cancel": true}), "Failed", None),
        (1, json!({"type": "Restore"}), "Failed", None),
        (0, json!({"type": "Restore", "trigger": "Recovery"}), "Failed", Some("0")),
    ] {
        spec["volume"] = "a".into();
        let mut operation: VolumeOperation =
            parse(json!({"spec": spec, "status": {"phase": phase, "progressTime": ago(age)}}));
        operation.status.conditions.set(VolumeOperation::COMPLETE, false, "", &age.to_string());
        all.operations.insert(0, operation);
        assert_eq!(summary_of_a(&all).failure.as_deref(), expected, "{spec}");
    }
}

#[derive(Default)]
struct Results(Mutex<Vec<String>>);

impl Observer for Results {
    fn progress(&self, _: &Summary, _: &str) {}

    fn finished(&self, volume: &Summary, result: &Result<String, Error>) {
        self.0.lock().push(format!("{} {result:?}", volume.name).replace('"', ""));
    }
}

/// One pod uses `a` and `b`.
async fn cluster() -> Client {
    let (client, all) = (Client::new(Arc::new(fake::Objects::new())), objects());
    client.create_many(&all.volumes).await.unwrap();
    client.create_many(&all.claims).await.unwrap();
    let volumes = ["a", "b"].map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    let spec = json!({"containers": [], "volumes": volumes});
    let pod: Box<Pod> = parse(json!({"metadata": {"namespace": "ns", "name": "p"}, "spec": spec}));
    client.create(&*pod).await.unwrap();
    client
}

/// Runs a command on all volumes. Each operation gets `status`, with its volume as the message. A null
/// status deletes it, and an empty one leaves it alone.
async fn run(client: &Client, spec: Value, status: Value) -> String {
    let (volumes, results) = (Volumes::new(client.clone()), Results::default());
    let all = volumes.find(&[]).await.unwrap();
    let parsed = parse(spec.clone());
    let command = if spec["cancel"] == true {
        volumes.cancel(&all, &results)
    } else {
        volumes.run(&all, &parsed, &results)
    };
    let controller = async {
        if status == json!({}) {
            std::future::pending::<()>().await;
        }
        loop {
            tokio::time::sleep(Duration::from_secs(10)).await;
            let operations = client.all::<VolumeOperation>().list().await.unwrap();
            for mut operation in operations.into_iter().filter(|it| it.status.phase == Phase::Pending) {
                assert_eq!(operation.spec.cancel, parsed.cancel);
                if status.is_null() {
                    client.all::<VolumeOperation>().delete(refs::name(&operation)).await.unwrap();
                    continue;
                }
                operation.status = parse(status.clone());
                operation.status.conditions.set(VolumeOperation::COMPLETE, true, "", &operation.spec.volume);
                client.update_status(&operation).await.unwrap();
            }
        }
    };
    tokio::select! {
        result = command => result.unwrap(),
        () = Box::pin(controller) => {}
    }
    let mut lines = results.0.into_inner();
    lines.sort();
    lines.join(", ")
}

#[tokio::test(start_paused = true)]
async fn volumes_that_share_a_pod_share_an_operation_if_it_covers_them() {
    let (together, apart) = ("a Ok(a), b Ok(Together with ns/a: a), c Ok(c)", "a Ok(a), b Ok(b), c Ok(c)");
    let restored = json!([{"name": "b", "source": {"type": "Backup", "repository": "b", "snapshot": "s"}}]);
    let moved = json!([{"name": "b", "node": "old", "source": {"type": "Node", "node": "old", "epoch": 0}}]);
    for (type_, volumes, expected) in [
        ("Backup", &json!([]), apart),
        ("Move", &moved, together),
        ("Restore", &restored, together),
        ("Restore", &moved, apart),
        ("Restore", &json!([]), apart),
    ] {
        let status = json!({"phase": "Succeeded", "node": "new", "volumes": volumes});
        assert_eq!(
            run(&cluster().await, json!({"type": type_}), status).await,
            expected,
            "{type_} {volumes}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_fails_unless_its_operation_ends_as_requested() {
    let (client, moving, cancel) = (cluster().await, json!({"type": "Move"}), json!({"cancel": true}));
    for (spec, status, expected) in [
        (&moving, json!({"phase": "Failed"}), "a Err(Failed(a)), b Err(Failed(a))"),
        (&moving, Value::Null, "a Err(Deleted)"),
        (&cancel, json!({}), "a Err(NothingToCancel)"),
        (&moving, json!({}), "a Err(Stalled)"),
        (&moving, json!({}), "a Err(Busy), b Err(Busy)"),
        (&cancel, json!({"phase": "Succeeded"}), "a Err(TooLate(a))"),
        (&moving, json!({}), "a Err(Stalled)"),
        (&cancel, json!({"phase": "Failed"}), "a Ok(Stopped move-"),
    ] {
        let found = run(&client, spec.clone(), status).await;
        assert!(found.starts_with(expected), "{spec}: {found}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_second_rollback_of_a_pod_names_a_backup_from_before_the_command() {
    let client = cluster().await;
    let roll_back =
        || run(&client, json!({"type": "Restore", "overwrite": true}), json!({"phase": "Succeeded"}));
    assert_eq!(roll_back().await, "a Ok(a), b Err(NoBackup(ns/b)), c Ok(c)");
    let backup = json!({"metadata": {"name": "b"}, "spec": {"volume": "b", "snapshot": "old"}});
    client.create::<VolumeBackup>(&parse(backup)).await.unwrap();
    roll_back().await;
    let operations = client.all::<VolumeOperation>().list().await.unwrap();
    assert_eq!(Vec::from_iter(operations.into_iter().filter_map(|it| it.spec.backup)), ["old"]);
}
