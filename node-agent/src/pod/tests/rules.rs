//! The rules of the plan and of the retry policy, as tables.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::{Value, json};

use super::plan::{NOW, container, decide, names, pod, ready, sandbox};
use crate::{
    cri::{Error, Kind},
    pod::{
        observed::{Container, Observed, Sandbox, State},
        plan::{Action, Context, Key, Memory, Outcome, Plan, Reason, Stop, plan},
        resize::Obstacle,
        start::Failure,
    },
    sys::clock::after,
};

fn at(seconds: u64) -> Timestamp {
    after(NOW, Duration::from_secs(seconds))
}

/// Builds a pod from names: `i…` are init containers, `s…` sidecars, and the others regular containers.
pub(super) fn pod_of(policy: &str, containers: &str) -> Pod {
    let is_init = |name: &&str| name.starts_with(['i', 's']);
    let one = |name: &str| json!({"name": name, "restartPolicy": name.starts_with('s').then_some("Always")});
    let init: Vec<Value> = containers.split(' ').filter(is_init).map(one).collect();
    let regular: Vec<Value> = containers.split(' ').filter(|name| !is_init(name)).map(one).collect();
    pod(json!({"restartPolicy": policy, "initContainers": init, "containers": regular}))
}

/// Builds the runtime's state from words: `NAME` is running, and `NAME=CODE` has exited.
pub(super) fn observe(pod: &Pod, is_ready: bool, instances: &str) -> Observed {
    let one = |word: &str| match word.split_once('=') {
        Some((name, code)) => container(pod, name, State::Exited, code.parse().unwrap()),
        None => container(pod, word, State::Running, 0),
    };
    Observed {
        sandboxes: vec![sandbox(is_ready)],
        containers: instances.split_whitespace().map(one).collect(),
    }
}

fn reasons(plan: &Plan) -> Vec<&str> {
    plan.events.iter().map(|event| event.reason.as_str()).collect()
}

#[test]
fn containers_start_and_stop_in_order() {
    // The containers, whether the sandbox is ready, the instances, and the actions.
    for (containers, is_ready, instances, expected) in [
        ("a b c", true, "", "start a 0"),
        ("a b c", true, "a", "start b 0"),
        ("a b c", true, "b", "start a 0"),
        // A removed init container does not run again.
        ("i1 i2 a", true, "i2", ""),
        ("i1 i2 a", true, "i2=0", "start a 0"),
        // Only the last sidecar holds up containers that have run before.
        ("s1 i1 a", true, "s1 i1=0", "start a 0"),
        ("s1 s2 a", true, "s1 s2 a=1", ""),
        ("s1 a b", true, "s1 a=1 b", "start a 1"),
        ("s1 i1 s2 a", false, "s1 i1 s2", "kill s1 30 after s2-0, kill i1 30, kill s2 30"),
        ("s1 a", false, "s1 a debug", "kill s1 30 after a-0, kill a 30, kill debug 30"),
    ] {
        let pod = pod_of("Always", containers);
        let plan = decide(&pod, &observe(&pod, is_ready, instances), &ready());
        assert_eq!(names(&plan).join(", "), expected, "{containers}: {instances}");
    }
}

#[test]
fn a_lost_sandbox_is_replaced_unless_a_container_would_run_twice() {
    for (policy, instances, expected, event) in [
        ("Always", "i1=0", "sandbox 1", "SandboxChanged"),
        ("Never", "", "sandbox 1", "SandboxChanged"),
        ("Never", "i1=0", "tear down", "SandboxLost"),
    ] {
        let (pod, mut memory) = (pod_of(policy, "i1 a"), ready());
        memory.done.insert(Key::StopSandbox("s".into()));
        let plan = decide(&pod, &observe(&pod, false, instances), &memory);
        assert_eq!((names(&plan), reasons(&plan)), (vec![expected.to_owned()], vec![event]));
    }
}

#[test]
fn a_force_deletion_ends_the_grace_period() {
    let (pod, memory) = (pod_of("Always", "a"), Memory { removed: true, is_force_deleted: true, ..ready() });
    assert_eq!(names(&decide(&pod, &observe(&pod, true, "a"), &memory)), ["kill a 1"]);
}

#[test]
fn an_earlier_sandbox_is_stopped() {
    let pod = pod_of("Always", "a");
    let mut observed = observe(&pod, true, "a");
    observed.sandboxes.push(Sandbox { id: "earlier".into(), ..sandbox(true) });
    assert_eq!(names(&decide(&pod, &observed, &ready())), ["stop sandbox"]);
}

#[test]
fn the_last_status_shows_what_the_runtime_has_lost() {
    let (running, done) = (json!({"running": {}}), json!({"terminated": {"exitCode": 0}}));
    for (policy, state, is_over) in [
        ("Never", &running, true),
        ("OnFailure", &running, false),
        ("OnFailure", &done, true),
        ("Always", &done, false),
        ("Never", &json!({"waiting": {}}), false),
    ] {
        let status = json!({"containerStatuses": [{"name": "a", "state": state}]});
        let last: PodStatus = serde_json::from_value(status).unwrap();
        let (pod, observed, memory) = (pod_of(policy, "a"), Observed::default(), ready());
        let plan = plan(Context { pod: &pod, observed: &observed, memory: &memory, last: &last, now: NOW });
        assert_eq!(plan.stopping, is_over, "{policy} {state}");
    }
}

#[test]
fn the_deadline_counts_from_the_local_start_time() {
    let pod = pod(json!({"activeDeadlineSeconds": 10, "containers": [{"name": "a"}]}));
    let last: PodStatus = serde_json::from_value(json!({"startTime": "1970-01-01T00:00:00Z"})).unwrap();
    let (observed, memory) = (observe(&pod, true, "a"), ready());
    let plan_at = |now| plan(Context { pod: &pod, observed: &observed, memory: &memory, last: &last, now });
    assert_eq!((plan_at(at(9)).stop, plan_at(at(9)).wake), (None::<Stop>, Some(at(10))));
    let plan = plan_at(at(10));
    assert_eq!(reasons(&plan), ["DeadlineExceeded"]);
    assert!(plan.stopping && !plan.events[0].is_warning);
}

#[test]
fn the_backoff_of_a_killed_container_counts_from_the_exit_before() {
    // The instance before exited at 0 s, and was restarted with a backoff of 10 s for the next exit.
    for (is_killed, ended_s, backs_off) in [(false, 30, true), (true, 30, false), (true, 5, true)] {
        let (pod, mut memory) = (pod_of("Always", "a"), ready());
        let mut observed = observe(&pod, true, "a=1");
        let earlier = observed.containers[0].clone();
        let newest = Container { id: "a-1".into(), restarts: 1, finished_at: Some(at(ended_s)), ..earlier };
        observed.containers.insert(0, newest);
        memory.starts.entry("a".into()).or_default().restarts.record(
            &crate::spec::regular(&pod)[0],
            NOW,
            NOW,
        );
        if is_killed {
            memory.kills.insert("a-1".into(), 30);
        }
        let (last, now) = (&PodStatus::default(), at(ended_s));
        let plan = plan(Context { pod: &pod, observed: &observed, memory: &memory, last, now });
        assert_eq!(plan.actions.is_empty(), backs_off, "{is_killed} {ended_s}");
    }
}

#[test]
fn only_an_init_container_fails_by_the_oom_kill_of_its_child() {
    let pod = pod_of("Never", "i1 a");
    let mut observed = observe(&pod, true, "i1=0 a=0");
    observed.containers.iter_mut().for_each(|c| c.reason = "OOMKilled".into());
    ready().interpret(&pod, &mut observed);
    assert_eq!(observed.containers.iter().map(Container::succeeded).collect::<Vec<_>>(), [false, true]);
}

fn failed_start(reason: Reason) -> Outcome {
    Outcome::Started("a".into(), Err(Failure::new(reason, "")))
}

#[test]
fn each_failure_has_its_delay_and_event() {
    let error = || Err(Error::new(Kind::Failed, ""));
    let start = || Key::Start("a".into());
    // The delay in seconds is that after the tenth failure.
    for (key, outcome, delay_s, expected) in [
        (Key::Sandbox, Outcome::Sandbox(error()), 10, Some("FailedCreatePodSandBox")),
        (Key::Sandbox, Outcome::NetworkNotReady(String::new()), 1, Some("NetworkNotReady")),
        (Key::Kill("a-0".into()), Outcome::Killed(error()), 1, None),
        (Key::Refresh, Outcome::Refreshed(Ok(())), 60, None),
        (Key::TearDown, Outcome::Panicked, 1, None),
        (Key::Delete, Outcome::Deleted(Ok(())), 10, None),
        (start(), failed_start(Reason::ErrImagePull), 300, None),
        (start(), failed_start(Reason::CreateContainerConfigError), 5, None),
        (start(), failed_start(Reason::RunContainerError), 1, None),
    ] {
        let mut memory = Memory::default();
        for _ in 0..10 {
            let event = memory.record(key.clone(), &outcome, NOW);
            assert_eq!(event.map(|event| event.reason).as_deref(), expected);
        }
        assert_eq!(memory.due.at(&key), Some(at(delay_s)), "{key:?}");
    }
    let mut stopping = Memory { is_stopping: true, ..Memory::default() };
    assert_eq!(stopping.record(Key::Sandbox, &Outcome::Sandbox(error()), NOW), None);
}

#[test]
fn a_failed_container_holds_up_no_other_and_keeps_its_reason_during_the_retry() {
    let (pod, mut memory, key) = (pod_of("Always", "a b"), ready(), Key::Start("a".into()));
    let observed = observe(&pod, true, "");
    memory.record(key.clone(), &failed_start(Reason::CreateContainerConfigError), NOW);
    assert_eq!(names(&decide(&pod, &observed, &memory)), ["start b 0"]);
    memory.due.end_waits(NOW);
    memory.busy.insert(key);
    assert_eq!(decide(&pod, &observed, &memory).waiting["a"].reason, Reason::CreateContainerConfigError);
}

#[test]
fn an_eviction_that_takes_too_long_is_reported_once() {
    for (grace_s, overdue_s) in [(1, 10), (20, 30)] {
        let (pod, mut memory, last) = (pod_of("Always", "a"), ready(), &PodStatus::default());
        let observed = observe(&pod, true, "a");
        memory.order(Stop { grace_s: Some(grace_s), ..Stop::new("Evicted", "") }, last, NOW);
        for (now, expected) in [(overdue_s - 1, ""), (overdue_s, "ExceededGracePeriod"), (overdue_s, "")] {
            let plan = plan(Context { pod: &pod, observed: &observed, memory: &memory, last, now: at(now) });
            assert_eq!(reasons(&plan).concat(), expected);
            memory.remember(&plan);
        }
    }
}

#[test]
fn a_new_sandbox_waits_for_the_starts_in_the_old_one() {
    let (pod, mut memory) = (pod_of("Always", "i1 a b"), ready());
    let observed = observe(&pod, false, "i1=0 a=137");
    memory.done.insert(Key::StopSandbox("s".into()));
    assert_eq!(names(&decide(&pod, &observed, &memory)), ["sandbox 1"]);
    memory.busy.insert(Key::Start("b".into()));
    assert!(names(&decide(&pod, &observed, &memory)).is_empty());
}

#[test]
fn a_container_is_not_stopped_for_a_restart_while_its_volumes_are_missing() {
    let pod = pod_of("Always", "a");
    let mut observed = observe(&pod, true, "a");
    observed.containers[0].hash = "other".into();
    assert_eq!(names(&decide(&pod, &observed, &Memory::default())), ["mount"]);
    assert_eq!(names(&decide(&pod, &observed, &ready())), ["kill a 30"]);
}

#[test]
fn a_pod_level_resize_waits_for_a_container_that_is_starting() {
    let pod = pod(json!({"resources": {"limits": {"cpu": "1"}}, "containers": [{"name": "a"}]}));
    let mut memory = ready();
    assert_eq!(names(&decide(&pod, &observe(&pod, true, "a"), &memory)), ["resize a-0"]);
    memory.busy.insert(Key::Start("a".into()));
    assert!(names(&decide(&pod, &observe(&pod, true, ""), &memory)).is_empty());
}

#[test]
fn the_restart_count_survives_a_removal_without_a_status_in_the_api() {
    let row = json!({"name": "a", "containerID": "x://y", "restartCount": 4, "state": {"running": {}}});
    let last: PodStatus = serde_json::from_value(json!({"containerStatuses": [row]})).unwrap();
    let (pod, memory) = (pod_of("Always", "a"), ready());
    let observed = observe(&pod, true, "");
    let plan = plan(Context { pod: &pod, observed: &observed, memory: &memory, last: &last, now: NOW });
    assert_eq!(names(&plan), ["start a 5"]);
}

#[test]
fn only_a_stopping_pod_has_a_minimum_grace_period() {
    let pod = pod(json!({"terminationGracePeriodSeconds": 0, "containers": [{"name": "a"}]}));
    for (is_stopping, expected) in [(false, "kill a 0"), (true, "kill a 1")] {
        let mut memory = Memory { is_stopping, ..ready() };
        memory.health.entry("a-0".into()).or_default().liveness_failed = true;
        assert_eq!(names(&decide(&pod, &observe(&pod, true, "a"), &memory)), [expected]);
    }
}

#[test]
fn a_reverted_pod_level_resize_updates_the_inherited_limits() {
    let pod = pod(json!({"resources": {"limits": {"cpu": "1"}}, "containers": [{"name": "a"}]}));
    let mut memory = ready();
    memory.resize.pod_level.clone_from(&crate::spec::of(&pod).resources);
    memory.resize.pod_limits_due = true;
    assert_eq!(names(&decide(&pod, &observe(&pod, true, "a"), &memory)), ["resize a-0"]);
}

#[test]
fn the_files_of_running_containers_are_refreshed_while_a_volume_hangs() {
    for (instances, now_s, expected) in [("a", 59, ""), ("a", 60, "refresh"), ("", 60, "")] {
        let (pod, mut memory, last) = (pod_of("Always", "a"), Memory::default(), &PodStatus::default());
        let observed = observe(&pod, true, instances);
        memory.begin(&Action::MountVolumes, &pod, &observed, NOW);
        let plan = plan(Context { pod: &pod, observed: &observed, memory: &memory, last, now: at(now_s) });
        assert_eq!(names(&plan).concat(), expected, "{instances} {now_s}");
    }
}

#[test]
fn a_pending_resize_is_reported_once_for_each_obstacle_and_generation() {
    let (mut pod, mut memory) = (pod_of("Always", "a"), ready());
    for (generation, obstacle, expected) in [
        (1, Obstacle::Deferred, Some("ResizeDeferred")),
        (1, Obstacle::Deferred, None),
        (2, Obstacle::Deferred, Some("ResizeDeferred")),
        (2, Obstacle::Infeasible, Some("ResizeInfeasible")),
    ] {
        pod.metadata.generation = Some(generation);
        let event = memory.defer_resize(&pod, obstacle, String::new());
        assert_eq!(event.map(|event| event.reason).as_deref(), expected);
    }
}
