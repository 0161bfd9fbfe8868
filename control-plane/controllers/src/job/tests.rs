//! Table-driven tests of Job planning.

use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::{api::batch::v1::Job, apimachinery::pkg::apis::meta::v1::Time};
use serde_json::{Value, json};

use super::{
    backoff::Failures,
    indexes,
    plan::{NewPod, Plan, plan},
    tracking,
};
use crate::pods::Pod;

fn job(spec: Value, status: Value) -> Job {
    let mut full = json!({"template": {"spec": {"containers": [], "restartPolicy": "Never"}}});
    full.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    serde_json::from_value(json!({"metadata": {"name": "j", "uid": "u"}, "spec": full, "status": status}))
        .unwrap()
}

/// Builds a pod from shorthand such as `F 2 x5 f1`: phase, then optional index, exit code and prior failures.
/// A lowercase phase means no tracking finalizer. `D` is a terminating pod.
fn pod(name: usize, text: &str) -> Arc<Pod> {
    let mut words = text.split_whitespace();
    let state = words.next().unwrap();
    let phase = match state.to_ascii_uppercase().as_str() {
        "F" => "Failed",
        "S" => "Succeeded",
        "P" => "Pending",
        _ => "Running",
    };
    let (mut annotations, mut code) = (json!({}), 1);
    for word in words {
        if let Some(exit) = word.strip_prefix('x') {
            code = exit.parse().unwrap();
        } else if let Some(failures) = word.strip_prefix('f') {
            annotations[tracking::FAILURES] = json!(failures);
        } else {
            annotations[indexes::INDEX] = json!(word);
        }
    }
    let at = "2026-01-01T00:00:00Z";
    let finalizers = if state == state.to_uppercase() { json!([tracking::FINALIZER]) } else { json!([]) };
    let end = if phase == "Failed" {
        json!({"terminated": {"exitCode": code, "finishedAt": at}})
    } else {
        json!({"running": {}})
    };
    let pod = json!({
        "metadata": {"name": name.to_string(), "uid": format!("u{name}"), "namespace": "ns", "finalizers": finalizers,
            "creationTimestamp": at, "annotations": annotations, "deletionTimestamp": (state == "D").then_some(at)},
        "spec": {"nodeName": "n", "containers": []},
        "status": {"phase": phase, "containerStatuses": [
            {"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": end}]}
    });
    Arc::new(serde_json::from_value(pod).unwrap())
}

fn run(job: &Job, pods: &[&str], second: i64) -> Plan {
    let pods: Vec<Arc<Pod>> = pods.iter().enumerate().map(|(name, text)| pod(name, text)).collect();
    let base: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
    plan(job, &pods, Failures::default(), Timestamp::from_second(base.as_second() + second).unwrap())
}

/// Conditions that are true, with their reasons.
fn conditions(plan: &Plan) -> Vec<String> {
    let conditions = plan.status.conditions.iter().flatten().filter(|c| c.status == "True");
    conditions.map(|c| format!("{} {}", c.type_, c.reason.as_deref().unwrap_or(""))).collect()
}

/// Returns the Job with the plan's status applied.
fn after(spec: &Value, plan: &Plan) -> Job {
    job(spec.clone(), serde_json::to_value(&plan.status).unwrap())
}

fn indexes_of(plan: &Plan) -> Vec<i32> {
    plan.create.iter().filter_map(|new| new.index).collect()
}

#[test]
fn a_job_does_not_complete_before_its_start_time() {
    let status = json!({"succeeded": 1, "startTime": "2026-01-02T00:00:00Z"});
    let status = run(&job(json!({"completions": 1}), status), &[], 0).status;
    assert_eq!(status.completion_time.unwrap(), status.start_time.unwrap());
}

#[test]
fn as_many_pods_run_as_are_still_needed() {
    let spec = json!({"parallelism": 3, "completions": 5});
    let cases = [(json!({}), 3), (json!({"succeeded": 3}), 2), (json!({"succeeded": 4}), 1)];
    for (status, expect) in cases {
        assert_eq!(run(&job(spec.clone(), status.clone()), &[], 0).create.len(), expect, "{status}");
    }
    let mut shrunk = run(&job(json!({"parallelism": 1, "completions": 5}), json!({})), &["R", "P", "R"], 0);
    shrunk.note_scaled(0);
    let names: Vec<_> = shrunk.surplus.iter().map(|p| client::refs::name(&**p)).collect();
    assert_eq!((names, shrunk.status.active, shrunk.status.terminating), (vec!["2", "1"], Some(1), Some(2)));
}

#[test]
fn extreme_counts_in_a_status_do_not_overflow() {
    let counted = job(json!({}), json!({"succeeded": i32::MAX, "failed": i32::MAX}));
    assert_eq!(conditions(&run(&counted, &["S", "F"], 0))[0], "FailureTarget BackoffLimitExceeded");

    let spec = json!({"completions": i32::MAX, "completionMode": "Indexed", "backoffLimitPerIndex": 1});
    let indexed = job(spec, json!({"completedIndexes": "0-2147483646", "failedIndexes": "0-2147483646"}));
    assert_eq!(conditions(&run(&indexed, &[], 0))[0], "FailureTarget FailedIndexes");

    let container = json!({"name": "c", "restartCount": i32::MAX});
    let pod =
        json!({"metadata": {}, "status": {"phase": "Running", "containerStatuses": [container, container]}});
    let restarted = job(json!({"template": {"spec": {"restartPolicy": "OnFailure"}}}), json!({}));
    let planned = plan(
        &restarted,
        &[Arc::new(serde_json::from_value(pod).unwrap())],
        Failures::default(),
        Timestamp::UNIX_EPOCH,
    );
    assert_eq!(conditions(&planned)[0], "FailureTarget BackoffLimitExceeded");
}

#[test]
fn indexed_jobs_fill_gaps_and_remove_duplicates() {
    let indexed = json!({"parallelism": 3, "completions": 5, "completionMode": "Indexed"});
    assert_eq!(
        indexes_of(&run(&job(indexed.clone(), json!({"completedIndexes": "0,2"})), &[], 0)),
        [1, 3, 4]
    );
    let twice = run(&job(indexed, json!({})), &["R 0", "R 0", "R 7"], 0);
    assert_eq!((twice.surplus.len(), twice.create.len()), (2, 0));
}

#[test]
fn a_pod_is_counted_once_and_the_job_ends_after_the_last_is_released() {
    let spec = json!({"completions": 1});
    let first = run(&job(spec.clone(), json!({})), &["S"], 1);
    assert_eq!((first.release.len(), first.status.succeeded), (1, None));
    assert_eq!(conditions(&first), ["SuccessCriteriaMet CompletionsReached"]);
    let second = run(&after(&spec, &first), &["s"], 2);
    assert_eq!((second.release.len(), second.status.succeeded), (0, Some(1)));
    assert_eq!(conditions(&second), ["SuccessCriteriaMet CompletionsReached", "Complete CompletionsReached"]);
    assert!(second.status.completion_time.is_some());
    let third = run(&after(&spec, &second), &["s"], 3);
    assert_eq!(third.status, second.status);
}

#[test]
fn failures_back_off_and_too_many_fail_the_job() {
    let spec = json!({"completions": 1, "backoffLimit": 1});
    let one = run(&job(spec.clone(), json!({})), &["F"], 4);
    assert_eq!((one.create.len(), one.recheck), (0, Some(Duration::from_secs(6))));
    assert_eq!(run(&job(spec.clone(), json!({})), &["F"], 10).create.len(), 1);
    let two = run(&job(spec.clone(), json!({"failed": 1})), &["F", "R"], 60);
    assert_eq!(
        (conditions(&two), two.stop.len()),
        (vec!["FailureTarget BackoffLimitExceeded".to_owned()], 1)
    );
    let ended = run(&after(&spec, &two), &["f", "f"], 61);
    // The pod that was stopped counts as failed, too.
    assert_eq!((ended.status.failed, conditions(&ended).len()), (Some(3), 2));
}

#[test]
fn a_deleted_pod_is_replaced_immediately_or_after_termination() {
    let early = run(&job(json!({"completions": 1}), json!({})), &["D"], 60);
    assert_eq!((early.create.len(), early.release.len()), (1, 1));
    let late = run(&job(json!({"completions": 1, "podReplacementPolicy": "Failed"}), json!({})), &["D"], 60);
    assert_eq!((late.create.len(), late.release.len(), late.status.terminating), (0, 0, Some(1)));
}

#[test]
fn a_failure_policy_ignores_failures_or_fails_the_job() {
    let spec = json!({"completions": 2, "backoffLimit": 0, "podFailurePolicy": {"rules": [
        {"action": "Ignore", "onExitCodes": {"operator": "In", "values": [42]}},
        {"action": "FailJob", "onExitCodes": {"operator": "In", "values": [7]}}]}});
    let ignored = run(&job(spec.clone(), json!({})), &["F x42"], 60);
    assert_eq!((conditions(&ignored).len(), ignored.release.len()), (0, 1));
    assert_eq!(ignored.status.uncounted_terminated_pods, Some(Default::default()));
    let over = run(&job(spec, json!({})), &["R", "F x7"], 60);
    assert_eq!(conditions(&over), ["FailureTarget PodFailurePolicy"]);
    let message = over.status.conditions.unwrap()[0].message.clone().unwrap();
    assert_eq!(message, "Container c for pod ns/1 failed with exit code 7 matching FailJob rule at index 1");
}

#[test]
fn backoff_limit_applies_per_index() {
    let spec =
        json!({"completions": 3, "parallelism": 3, "completionMode": "Indexed", "backoffLimitPerIndex": 1});
    // Index 0 fails for the first time. Its pod keeps the finalizer until a replacement carries the failure
    // count.
    let first = run(&job(spec.clone(), json!({})), &["F 0", "R 1", "S 2"], 60);
    assert_eq!(first.create, [NewPod { index: Some(0), failures: Some((1, 0)) }]);
    assert_eq!((first.release.len(), first.status.failed_indexes.as_deref()), (1, Some("")));
    let early = run(&job(spec.clone(), json!({})), &["F 0", "R 1", "S 2"], 3);
    assert_eq!((early.create.len(), early.recheck), (0, Some(Duration::from_secs(7))));
    let second = run(&after(&spec, &first), &["F 0", "R 1", "s 2", "F 0 f1"], 60);
    assert_eq!((second.status.failed_indexes.as_deref(), second.release.len()), (Some("0"), 2));
    assert!(second.create.is_empty() && conditions(&second).is_empty());
    let last = run(&after(&spec, &second), &["f 0", "S 1", "s 2", "f 0 f1"], 60);
    assert_eq!(conditions(&last), ["FailureTarget FailedIndexes"]);
    let mut strict = spec;
    strict["maxFailedIndexes"] = json!(0);
    let over = run(&job(strict, json!({})), &["F 0 f1", "R 1"], 60);
    assert_eq!(
        (conditions(&over), over.stop.len()),
        (vec!["FailureTarget MaxFailedIndexesExceeded".to_owned()], 1)
    );
}

#[test]
fn a_success_policy_ends_the_job_early_without_failures() {
    let spec = json!({"completions": 3, "parallelism": 3, "completionMode": "Indexed",
        "successPolicy": {"rules": [{"succeededIndexes": "1"}]}});
    let met = run(&job(spec.clone(), json!({})), &["R 0", "S 1", "R 2"], 60);
    assert_eq!((conditions(&met), met.stop.len()), (vec!["SuccessCriteriaMet SuccessPolicy".to_owned()], 2));
    assert_eq!((met.release.len(), met.status.completed_indexes.as_deref()), (3, Some("1")));
    let waits = run(&after(&spec, &met), &["D 0", "s 1"], 61);
    assert_eq!(conditions(&waits).len(), 1);
    let ended = run(&after(&spec, &met), &["s 1"], 62);
    assert_eq!((conditions(&ended).len(), ended.status.failed, ended.status.succeeded), (2, None, Some(1)));
}

#[test]
fn suspension_removes_the_pods_and_resets_the_clock() {
    let spec = json!({"completions": 2, "parallelism": 2, "suspend": true, "activeDeadlineSeconds": 100});
    let status = json!({"startTime": "2026-01-01T00:00:00Z", "active": 2});
    let suspended = run(&job(spec, status), &["R", "R"], 500);
    assert_eq!(
        (conditions(&suspended), suspended.surplus.len()),
        (vec!["Suspended JobSuspended".to_owned()], 2)
    );
    assert!(suspended.status.start_time.is_none() && suspended.release.is_empty());
    let spec = json!({"completions": 2, "parallelism": 2, "suspend": false, "activeDeadlineSeconds": 100});
    let resumed = run(&after(&spec, &suspended), &[], 600);
    assert_eq!((conditions(&resumed).len(), resumed.create.len()), (0, 2));
    assert_eq!(resumed.recheck, Some(Duration::from_secs(100)));
    let late = run(&after(&spec, &resumed), &["R"], 700);
    assert_eq!(conditions(&late), ["FailureTarget DeadlineExceeded"]);
}

#[test]
fn finished_job_expires_and_externally_managed_job_is_ignored() {
    let end = json!([{"type": "Complete", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}]);
    let finished = job(json!({"ttlSecondsAfterFinished": 30}), json!({"conditions": end}));
    assert_eq!(run(&finished, &["S"], 10).release.len(), 1);
    let left = |now: &str| super::expiry::time_left(&finished, now.parse().unwrap());
    assert_eq!(left("2026-01-01T00:00:10Z"), Some(Duration::from_secs(20)));
    assert_eq!(left("2026-01-01T00:00:30Z"), Some(Duration::ZERO));
    let foreign =
        run(&job(json!({"managedBy": "example.com/queue", "parallelism": 2}), json!({})), &["S"], 0);
    assert_eq!((foreign.create.len(), foreign.release.len(), foreign.status), (0, 0, Default::default()));
}

#[test]
fn a_deleted_job_releases_all_its_pods() {
    let mut ending = job(json!({"parallelism": 2}), json!({}));
    ending.metadata.deletion_timestamp = Some(client::clock::time());
    let plan = run(&ending, &["R"], 0);
    assert_eq!((plan.release.len(), plan.create.len(), plan.stop.len()), (1, 0, 0));
}

#[test]
fn the_backoff_outlasts_a_deleted_pod() {
    let spec = json!({"completions": 1});
    let first = run(&job(spec.clone(), json!({})), &["D"], 1);
    let second = plan(&after(&spec, &first), &[], first.failures, "2026-01-01T00:00:02Z".parse().unwrap());
    assert_eq!((second.create.len(), second.recheck), (0, Some(Duration::from_secs(8))));
}

#[test]
fn lower_parallelism_stops_the_newest_pod() {
    let (mut newer, older) = (pod(0, "R"), pod(1, "R"));
    Arc::make_mut(&mut newer).metadata.creation_timestamp = Some(Time(Timestamp::MAX));
    let shrunk = job(json!({"parallelism": 1}), json!({}));
    assert_eq!(
        plan(&shrunk, &[newer.clone(), older], Failures::default(), Timestamp::UNIX_EPOCH).surplus,
        [newer]
    );
}

#[test]
fn a_job_without_a_finish_time_never_expires() {
    let status = json!({"conditions": [{"type": "Failed", "status": "True"}]});
    let failed = job(json!({"ttlSecondsAfterFinished": 30}), status);
    assert_eq!(super::expiry::time_left(&failed, Timestamp::UNIX_EPOCH), None);
}

#[test]
fn resuming_resets_a_start_time_that_was_left_behind() {
    let status =
        json!({"startTime": "2020-01-01T00:00:00Z", "conditions": [{"type": "Suspended", "status": "True"}]});
    let resumed = run(&job(json!({}), status), &[], 0).status;
    assert_eq!(json!(resumed.start_time), "2026-01-01T00:00:00Z");
}

#[test]
fn a_deleted_job_still_completes() {
    let mut ending = job(json!({"completions": 1}), json!({"succeeded": 1}));
    ending.metadata.deletion_timestamp = Some(client::clock::time());
    assert_eq!(conditions(&run(&ending, &[], 0)).len(), 2);
}
