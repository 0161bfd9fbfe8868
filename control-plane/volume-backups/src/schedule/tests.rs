//! Tests of the schedule's plans.

use std::sync::Arc;

use client::{
    local_volumes::{CREATED_ON, DIRECTORY, MISSING, PROVISIONER},
    refs,
    volume_backups::{RESTORED, SOURCE},
    volume_tasks::{SUPPORTED, VERSION},
    volumes::PROVISIONED_BY,
};
use k8s_openapi::{api::core::v1::Node, apimachinery::pkg::apis::meta::v1::Time};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{
    admission::{self, Decision},
    triggers,
    view::{View, Volume},
};
use crate::{
    objects::{DAY, HOSTNAME, HOUR},
    resources::{CopySource, Phase, Trigger, VolumeBackup, VolumeOperation},
};

fn object<K: DeserializeOwned>(value: Value) -> Arc<K> {
    Arc::new(serde_json::from_value(value).unwrap())
}

fn ready(is_ready: bool) -> Value {
    json!({"conditions": [{"type": "Ready", "status": if is_ready { "True" } else { "False" }}]})
}

/// `state` lists any of `down`, `tainted` and `missing`, which refers to volume `a`.
fn node(name: &str, state: &str) -> Arc<Node> {
    let mut annotations = json!({SUPPORTED: VERSION, DIRECTORY: "/volumes"});
    if state.contains("missing") {
        annotations[format!("{MISSING}a")] = "".into();
    }
    let taints = json!([{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]);
    object(json!({
        "metadata": {"name": name, "labels": {HOSTNAME: name}, "annotations": annotations},
        "spec": {"taints": state.contains("tainted").then_some(taints)},
        "status": ready(!state.contains("down")),
    }))
}

/// Creates volumes from `namespace/name@node`. Each has a claim of the same name.
fn cluster(volumes: &str) -> View {
    let mut view = View { now: 10 * DAY, slots_per_namespace: 2, ..View::default() };
    for text in volumes.split(' ') {
        let [namespace, name, holder] = text.split(['/', '@']).collect::<Vec<_>>()[..] else {
            panic!("{text}")
        };
        let term = json!({"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [holder]}]});
        let object = object(json!({
            "metadata": {"name": name, "annotations": {PROVISIONED_BY: PROVISIONER, CREATED_ON: holder}},
            "spec": {
                "claimRef": {"namespace": namespace, "name": name},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
            },
        }));
        let volume =
            Volume { object, claim: Some(Arc::default()), node: Some(node(holder, "")), ..Volume::default() };
        view.volumes.insert(name.to_owned(), volume);
    }
    view
}

impl View {
    fn time(&self) -> Time {
        Time(jiff::Timestamp::from_second(self.now).unwrap())
    }

    fn volume(&mut self, name: &str) -> &mut Volume {
        self.volumes.get_mut(name).unwrap()
    }

    fn annotate(&mut self, volume: &str, key: &str, value: &str) {
        let metadata = &mut Arc::make_mut(&mut self.volume(volume).object).metadata;
        metadata.annotations.get_or_insert_default().insert(key.to_owned(), value.to_owned());
    }

    /// Adds a pod in namespace `x`.
    fn pod(&mut self, owner: &str, claims: &[&str], is_ready: bool) {
        let owner =
            json!({"apiVersion": "v1", "kind": "Set", "name": owner, "uid": owner, "controller": true});
        let mount = |claim| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}});
        let pod = json!({
            "metadata": {"namespace": "x", "name": claims.concat(), "ownerReferences": [owner]},
            "spec": {"containers": [], "volumes": claims.iter().map(mount).collect::<Vec<_>>()},
            "status": ready(is_ready),
        });
        claims.iter().for_each(|claim| self.volume(claim).pods.push(object(pod.clone())));
    }

    fn budget(&mut self, allowed: u32, healthy: u32) {
        let status = json!({"disruptionsAllowed": allowed, "currentHealthy": healthy, "expectedPods": 5});
        let metadata = json!({"namespace": "x", "name": "all"});
        self.budgets =
            vec![object(json!({"metadata": metadata, "spec": {"selector": {}}, "status": status}))];
    }

    /// Adds an operation whose name starts with `TYPE-VOLUME`, or replaces it.
    fn put(&mut self, name: &str, mut spec: Value, mut status: Value) {
        let mut words = name.split('-');
        (spec["type"], spec["volume"]) = (words.next().into(), words.next().into());
        status["progressTime"] = json!(self.time());
        let metadata = json!({"name": name, "creationTimestamp": self.time()});
        self.store(object(json!({"metadata": metadata, "spec": spec, "status": status})));
    }

    fn store(&mut self, operation: Arc<VolumeOperation>) {
        let mut all = self.operations.clone();
        all.retain(|other| other.metadata.name != operation.metadata.name);
        all.insert(0, operation);
        self.set_operations(all);
    }

    fn request(&mut self, names: &str) {
        names.split(' ').for_each(|name| self.put(name, json!({}), json!({})));
    }

    fn succeed(&mut self, name: &str) {
        let mut operation = self.operations.iter().find(|one| refs::name(&***one) == name).unwrap().clone();
        let status = &mut Arc::make_mut(&mut operation).status;
        (status.phase, status.progress_time) = (Phase::Succeeded, Some(self.time()));
        self.store(operation);
    }

    /// Applies one round of admission, and describes its decisions.
    fn admit(&mut self) -> String {
        let plan: Vec<_> =
            admission::plan(self).into_iter().map(|(one, decision)| (one.clone(), decision)).collect();
        let mut lines = Vec::new();
        for (mut operation, decision) in plan {
            let outcome = match &decision {
                Decision::Admit { volumes, .. } => {
                    volumes.iter().fold("takes".to_owned(), |text, one| text + " " + &one.name)
                }
                Decision::Wait { reason, .. } => (*reason).to_owned(),
                other => format!("{other:?}").split('(').next().unwrap().to_owned(),
            };
            lines.push(format!("{} {outcome}", refs::name(&operation)));
            decision.record(&mut operation.status, self.time());
            self.store(Arc::new(operation));
        }
        lines.join(", ")
    }

    fn due(&self) -> Vec<Trigger> {
        triggers::due(self).iter().map(|spec| spec.trigger).collect()
    }
}

#[test]
fn only_a_recent_usable_backup_satisfies_the_schedule() {
    for (age, is_restorable, is_rejected, due) in [
        (899, true, false, 0),
        (900, true, false, 1),
        (0, false, false, 1),
        (0, true, true, 1),
        (-DAY, true, false, 1),
    ] {
        let (mut view, mut backup) = (cluster("x/a@1"), VolumeBackup::default());
        (backup.spec.time, backup.status.rejected) = (Some(view.time()), is_rejected);
        backup.status.conditions.set(VolumeBackup::RESTORABLE, is_restorable, "", "");
        view.volume("a").backups.push(Arc::new(backup));
        view.volume("a").policy.interval = Some(900);
        view.now += age;
        assert_eq!(view.due().len(), due, "{age} {is_restorable} {is_rejected}");
    }
}

#[test]
fn a_volume_that_was_never_mounted_is_backed_up_once_its_pod_runs() {
    for (phase, due) in [("Pending", 0), ("Running", 1)] {
        let mut view = cluster("x/a@1");
        let volume = view.volume("a");
        Arc::make_mut(&mut volume.object).metadata.annotations.as_mut().unwrap().remove(CREATED_ON);
        volume.policy.interval = Some(900);
        volume.pods.push(object(json!({"metadata": {}, "status": {"phase": phase}})));
        assert_eq!(view.due().len(), due, "{phase}");
    }
}

#[test]
fn a_backup_is_not_repeated_while_other_caches_lag() {
    let mut view = cluster("x/a@1");
    view.volume("a").policy.interval = Some(900);
    view.volume("a").snapshots.push("s".to_owned());
    assert_eq!(view.due(), [Trigger::Snapshot]);
    view.put("Backup-a", json!({"trigger": "Snapshot", "snapshotUid": "s"}), json!({}));
    assert_eq!(view.due(), []);
    view.succeed("Backup-a");
    assert_eq!(view.due(), []);
    view.volume("a").snapshots.push("t".to_owned());
    assert_eq!(view.due(), [Trigger::Snapshot]);
}

#[test]
fn failures_back_off_for_hours_if_they_froze_the_pods() {
    for (frozen, first, max) in [(30, 10, 300), (30_000, 900, 8 * HOUR)] {
        let mut view = cluster("x/a@1");
        view.volume("a").policy.interval = Some(60);
        for round in 0..12 {
            let status = json!({"phase": "Failed", "frozenMilliseconds": frozen});
            view.put(&format!("Backup-a-{round}"), json!({"trigger": "Schedule"}), status);
            view.volume("a").snapshots = vec![round.to_string(); round % 2];
            view.now += (first << round).min(max) - 1;
            let kept =
                view.operations.iter().filter(|one| !triggers::is_expired(&view, one)).cloned().collect();
            view.set_operations(kept);
            assert_eq!(view.due(), [], "{frozen} {round}");
            view.now += 1;
            assert_eq!(view.due().len(), 1, "{frozen} {round}");
        }
        assert_eq!(view.operations.len(), 8);
    }
}

#[test]
fn a_queued_automatic_backup_does_not_bypass_the_delay() {
    let mut view = cluster("x/a@1");
    view.volume("a").policy.interval = Some(60);
    view.put("Backup-a-timer", json!({"trigger": "Schedule"}), json!({}));
    view.put("Backup-a-first", json!({}), json!({"phase": "Failed", "frozenMilliseconds": 30_000}));
    view.request("Backup-a-second");
    assert_eq!(view.admit(), "Backup-a-second takes a, Backup-a-timer Delete");
}

#[test]
fn recovery_needs_evidence_and_permission() {
    for (state, recovers, restored_ago, due) in [
        ("down tainted", true, None, 1),
        ("down tainted", false, None, 0),
        ("down tainted", false, Some(HOUR), 1),
        ("down tainted", false, Some(DAY), 0),
        ("missing", false, Some(HOUR), 1),
        ("missing", true, None, 0),
        ("tainted", true, Some(HOUR), 0),
        ("down", true, Some(HOUR), 0),
        ("unknown", true, Some(HOUR), 0),
    ] {
        let mut view = cluster("x/a@1");
        view.volume("a").node = (state != "unknown").then(|| node("1", state));
        view.volume("a").policy.recovers = recovers;
        if let Some(ago) = restored_ago {
            view.annotate("a", RESTORED, &(view.now - ago).to_string());
        }
        assert_eq!(view.due(), vec![Trigger::Recovery; due], "{state} {recovers} {restored_ago:?}");
    }
}

#[test]
fn a_pod_is_recovered_once_if_all_of_its_claims_agree_and_its_node_stays_down() {
    for (agrees, state, expected) in
        [(true, "down tainted", "takes a b"), (false, "down tainted", "Fail"), (true, "", "Delete")]
    {
        let mut view = cluster("x/a@1 x/b@1");
        view.pod("db", &["a", "b"], false);
        for (name, recovers) in [("a", true), ("b", agrees)] {
            view.volume(name).node = Some(node("1", "down tainted"));
            view.volume(name).policy.recovers = recovers;
        }
        assert_eq!(view.due(), [Trigger::Recovery]);
        view.put("Restore-a", json!({"trigger": "Recovery"}), json!({}));
        assert_eq!(view.due(), []);
        view.volume("a").node = Some(node("1", state));
        assert_eq!(view.admit(), format!("Restore-a {expected}"));
    }
}

#[test]
fn nothing_starts_before_a_restored_cluster_has_confirmed_the_volume() {
    let mut view = cluster("x/a@1");
    view.annotate("a", SOURCE, "snapshot");
    assert_eq!(view.due(), [Trigger::Source]);
    view.annotate("a", RESTORED, "true");
    assert_eq!(view.due(), []);
    view.request("Restore-a");
    assert_eq!(view.admit(), "");
    view.now += 60;
    assert_eq!(view.admit(), "Restore-a Fail");
}

#[test]
fn a_move_takes_all_volumes_that_share_pods_and_is_not_overtaken() {
    let mut view = cluster("x/a@1 x/b@1 x/c@1 x/d@1 x/e@1");
    view.pod("one", &["a", "b", "e"], true);
    view.pod("two", &["b", "c"], true);
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "abe", "uid": "u", "controller": true});
    view.volume("e").claim = Some(object(json!({"metadata": {"ownerReferences": [owner]}})));
    view.request("Backup-c");
    view.admit();
    view.request("Move-a Backup-a Backup-gone");
    view.put("Move-b", json!({"dryRun": true}), json!({}));
    view.put("Move-d", json!({"cancel": true}), json!({}));
    assert_eq!(
        view.admit(),
        "Move-a VolumeBusy, Move-b takes b a c, Move-d Fail, Backup-a VolumeBusy, Backup-gone Fail"
    );
    view.succeed("Backup-c");
    assert_eq!(view.admit(), "Move-a takes a b c, Backup-a VolumeBusy");
}

#[test]
fn replicas_are_frozen_one_at_a_time() {
    for (owner, has_budget, expected) in
        [("db", false, "ReplicaBusy"), ("web", true, "ReplicaBusy"), ("web", false, "takes b")]
    {
        let mut view = cluster("x/a@1 x/b@2");
        view.pod("db", &["a"], true);
        view.pod(owner, &["b"], true);
        if has_budget {
            view.budget(2, 5);
        }
        view.request("Backup-a Backup-b");
        assert_eq!(view.admit(), format!("Backup-a takes a, Backup-b {expected}"));
    }
}

#[test]
fn a_replica_moves_after_the_previous_one_is_ready_again() {
    let mut view = cluster("x/a@1 x/b@2");
    view.pod("db", &["a"], true);
    view.pod("db", &["b"], true);
    view.request("Move-a Move-b");
    assert_eq!(view.admit(), "Move-a takes a, Move-b ReplicaBusy");
    view.volume("a").pods.clear();
    view.now += HOUR;
    assert_eq!(view.admit(), "Move-b ReplicaBusy");
    view.succeed("Move-a");
    assert_eq!(view.admit(), "Move-b ReplicasDown");
    for (is_ready, expected) in [(false, "Move-b ReplicasDown"), (true, "Move-b takes b")] {
        view.now += 60;
        view.volume("a").pods.clear();
        view.pod("db", &["a"], is_ready);
        assert_eq!(view.admit(), expected);
    }
}

#[test]
fn the_wait_for_replicas_that_are_down_is_bounded() {
    for (name, trigger, allowed, wait) in [
        ("Backup-a", "Schedule", None, 300),
        ("Backup-a", "Schedule", Some(0), 300),
        ("Backup-a", "Schedule", Some(1), 0),
        ("Backup-a", "Request", None, 30),
        ("Move-a", "Request", None, 300),
    ] {
        let mut view = cluster("x/a@1 x/b@2");
        view.volume("a").policy.interval = Some(60);
        view.pod("db", &["a"], true);
        view.pod("db", &["b"], false);
        if let Some(allowed) = allowed {
            view.budget(allowed, 4);
        }
        view.put(name, json!({"trigger": trigger}), json!({}));
        for _ in 0..wait / 10 {
            assert_eq!(view.admit(), format!("{name} ReplicasDown"));
            view.now += 10;
        }
        assert_eq!(view.admit(), format!("{name} takes a"));
    }
}

#[test]
fn a_namespace_has_limited_slots_and_only_one_on_each_node() {
    let mut view = cluster("x/a@1 x/b@1 x/c@2 x/d@3");
    view.request("Backup-a Backup-b Backup-c Backup-d");
    assert_eq!(view.admit(), "Backup-a takes a, Backup-b NoSlot, Backup-c takes c, Backup-d NoSlot");
}

#[test]
fn namespaces_take_turns() {
    let mut view = cluster("x/a@1 x/b@1 y/c@1 z/d@1");
    view.request("Backup-a Backup-b Backup-c Backup-d");
    assert_eq!(view.admit(), "Backup-a takes a, Backup-b NoSlot, Backup-c takes c, Backup-d NoSlot");
    view.succeed("Backup-a");
    assert_eq!(view.admit(), "Backup-d takes d, Backup-b NoSlot");
}

#[test]
fn a_recovery_does_not_wait_for_backups() {
    let mut view = cluster("x/a@1 x/b@2 x/c@1");
    view.pod("db", &["a"], true);
    view.pod("db", &["b"], true);
    view.request("Backup-b Backup-c");
    view.admit();
    view.request("Restore-a Restore-c");
    assert_eq!(view.admit(), "Restore-a ReplicaBusy, Restore-c VolumeBusy");
    view.put("Restore-a", json!({"overwrite": true}), json!({}));
    assert_eq!(view.admit(), "Backup-b Cancel, Restore-a ReplicaBusy, Restore-c VolumeBusy");
    for name in ["a", "c"] {
        view.volume(name).node = Some(node("1", "down"));
    }
    assert_eq!(view.admit(), "Restore-a takes a, Backup-c Cancel, Restore-c VolumeBusy");
}

#[test]
fn a_request_that_did_not_know_of_the_previous_result_changes_nothing() {
    let overwrite = || json!({"overwrite": true});
    for (first, second, spec, is_queued, expected) in [
        ("Move-a", "Move-b", json!({}), true, "Succeed"),
        ("Move-a", "Move-b", json!({"node": "2"}), false, "Succeed"),
        ("Move-a", "Move-b", json!({}), false, "Fail"),
        ("Move-a", "Move-b", json!({"node": "3"}), true, "takes b a"),
        ("Move-a", "Move-a-again", json!({}), false, "takes a b"),
        ("Move-a", "Restore-a", overwrite(), true, "Fail"),
        ("Move-a", "Restore-b", overwrite(), false, "takes b a"),
        ("Restore-a", "Restore-a-again", overwrite(), true, "Succeed"),
        ("Restore-a", "Restore-a-again", overwrite(), false, "takes a b"),
        ("Restore-a", "Restore-b", overwrite(), false, "Succeed"),
        ("Restore-a", "Restore-b", json!({"overwrite": true, "backup": "99"}), true, "Fail"),
    ] {
        let mut view = cluster("x/a@2 x/b@2");
        view.pod("db", &["a", "b"], true);
        let source = json!({"type": "Backup", "repository": "", "snapshot": "1234"});
        let volumes = ["a", "b"].map(|name| json!({"name": name, "node": "1", "source": source}));
        view.put(first, json!({}), json!({"phase": "Finishing", "volumes": volumes}));
        view.put(second, spec.clone(), json!({}));
        if is_queued {
            assert_eq!(view.admit(), format!("{second} VolumeBusy"));
        }
        view.succeed(first);
        assert_eq!(view.admit(), format!("{second} {expected}"), "{first} {spec} {is_queued}");
    }
}

#[test]
fn requests_and_the_latest_results_outlive_routine_backups() {
    let mut view = cluster("x/a@1");
    view.put("Move-a", json!({}), json!({"phase": "Succeeded"}));
    view.put("Move-a-dry", json!({"dryRun": true}), json!({"phase": "Succeeded"}));
    for (name, phase) in
        [("gone", "Failed"), ("a-1", "Failed"), ("a-2", "Succeeded"), ("a-3", "Failed"), ("a-4", "Copying")]
    {
        view.put(&format!("Backup-{name}"), json!({"trigger": "Schedule"}), json!({"phase": phase}));
    }
    assert!(!view.operations.iter().any(|one| triggers::is_expired(&view, one)));
    view.now += HOUR;
    let expired = view.operations.iter().filter(|one| triggers::is_expired(&view, one));
    assert_eq!(
        expired.map(|one| refs::name(&**one)).collect::<Vec<_>>(),
        ["Backup-a-1", "Backup-gone", "Move-a-dry"]
    );
}

#[test]
fn a_backup_is_due_soon_after_a_move_without_one() {
    for (snapshot, epoch, age, due) in [("", 0, 30, 1), ("", 0, 29, 0), ("", 1, 30, 0), ("final", 0, 30, 0)] {
        let (mut view, mut backup) = (cluster("x/a@2"), VolumeBackup::default());
        (backup.spec.time, backup.spec.epoch) = (Some(view.time()), epoch);
        backup.status.conditions.set(VolumeBackup::RESTORABLE, true, "", "");
        view.volume("a").backups.push(Arc::new(backup));
        view.volume("a").policy.interval = Some(900);
        let source = CopySource::Node { node: "1".into(), epoch: 0 };
        let member = json!({"name": "a", "node": "1", "source": source, "snapshot": snapshot});
        view.put("Move-a", json!({}), json!({"phase": "Succeeded", "node": "2", "volumes": [member]}));
        view.now += age;
        assert_eq!(view.due().len(), due, "{snapshot} {epoch} {age}");
    }
}

#[test]
fn a_move_is_refused_if_a_budget_can_spare_only_some_of_its_pods() {
    // A budget that spares none may be relaxed, so only a dry run fails.
    for (desired, is_dry, expected) in [
        (4, false, "Move-a Fail"),
        (3, false, "Move-a takes a b"),
        (3, true, "Move-a takes a b"),
        (5, false, "Move-a takes a b"),
        (5, true, "Move-a Fail"),
    ] {
        let mut view = cluster("x/a@1 x/b@1");
        view.pod("db", &["a"], true);
        view.pod("db", &["a", "b"], true);
        view.budget(1, 5);
        Arc::make_mut(&mut view.budgets[0]).status.as_mut().unwrap().desired_healthy = Some(desired);
        view.put("Move-a", json!({"dryRun": is_dry}), json!({}));
        assert_eq!(view.admit(), expected);
    }
}
