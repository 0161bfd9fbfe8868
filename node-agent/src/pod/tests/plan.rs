use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use crate::{
    pod::{
        observed::{Container, Observed, Sandbox, State},
        plan::{Action, Context, Key, Memory, Plan, Stop, Volumes, plan},
        status,
    },
    spec,
};

pub(super) const NOW: Timestamp = Timestamp::UNIX_EPOCH;

pub(super) fn pod(spec: Value) -> Pod {
    serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"}, "spec": spec}))
        .unwrap()
}

fn two_containers(policy: &str) -> Pod {
    pod(json!({"restartPolicy": policy, "containers": [{"name": "a"}, {"name": "b"}]}))
}

pub(super) fn sandbox(ready: bool) -> Sandbox {
    Sandbox { id: "s".into(), attempt: 0, ready, created_at: NOW, ips: vec!["10.0.0.2".into()] }
}

pub(super) fn container(pod: &Pod, name: &str, state: State, exit_code: i32) -> Container {
    Container {
        id: format!("{name}-0"),
        sandbox_id: "s".into(),
        name: name.into(),
        restarts: 0,
        round: 0,
        state,
        created_at: NOW,
        started_at: Some(NOW),
        finished_at: (state == State::Exited).then_some(NOW),
        exit_code,
        reason: String::new(),
        message: String::new(),
        image: String::new(),
        image_id: String::new(),
        hash: spec::container(pod, name).map(|(_, c)| spec::hash(&c)).unwrap_or_default(),
        plain_read_only: false,
        log_fallback: false,
        resources: None,
        user: None,
    }
}

pub(super) fn ready() -> Memory {
    Memory { volumes: Volumes { are_ready: true, ..Volumes::default() }, ..Memory::default() }
}

pub(super) fn decide(pod: &Pod, observed: &Observed, memory: &Memory) -> Plan {
    plan(Context { pod, observed, memory, last: spec::status(pod), now: NOW })
}

pub(super) fn names(plan: &Plan) -> Vec<String> {
    let name = |action: &Action| match action {
        Action::Start { name, restarts, .. } => format!("start {name} {restarts}"),
        Action::Kill { name, grace_s, waits_for, .. } if waits_for.is_empty() => {
            format!("kill {name} {grace_s}")
        }
        Action::Kill { name, grace_s, waits_for, .. } => {
            format!("kill {name} {grace_s} after {}", waits_for.join(" "))
        }
        Action::CreateSandbox { attempt } => format!("sandbox {attempt}"),
        Action::StopSandbox { .. } => "stop sandbox".into(),
        Action::RemoveContainer { id, .. } => format!("remove {id}"),
        Action::RemoveSandbox { id } => format!("remove {id}"),
        Action::Resize { ids, .. } => format!("resize {}", ids.join(" ")),
        Action::MountVolumes => "mount".into(),
        Action::RefreshFiles => "refresh".into(),
        Action::Discard => "discard".into(),
        Action::TearDown => "tear down".into(),
        Action::Delete => "delete".into(),
    };
    plan.actions.iter().map(name).collect()
}

#[test]
fn volumes_come_before_the_sandbox_and_the_sandbox_before_containers() {
    let pod = two_containers("Always");
    let nothing = Observed::default();
    assert_eq!(names(&decide(&pod, &nothing, &Memory::default())), ["mount"]);
    assert_eq!(names(&decide(&pod, &nothing, &ready())), ["sandbox 0"]);
    let up = Observed { sandboxes: vec![sandbox(true)], containers: vec![] };
    assert_eq!(names(&decide(&pod, &up, &ready())), ["start a 0"]);
}

#[test]
fn an_action_under_way_is_not_planned_twice() {
    let pod = two_containers("Always");
    let up = Observed { sandboxes: vec![sandbox(true)], containers: vec![] };
    let mut memory = ready();
    memory.busy.insert(Key::Start("a".into()));
    assert!(names(&decide(&pod, &up, &memory)).is_empty());
}

#[test]
fn exited_containers_follow_the_restart_policy() {
    let table: &[(&str, i32, i32, &[&str])] = &[
        ("Always", 0, 1, &["start a 1"]),
        ("Always", 1, 0, &["start a 1"]),
        ("OnFailure", 0, 1, &["start b 1"]),
        ("OnFailure", 0, 0, &["stop sandbox"]),
        ("Never", 0, 1, &["stop sandbox"]),
    ];
    for (policy, a, b, expected) in table {
        let pod = two_containers(policy);
        let containers =
            vec![container(&pod, "a", State::Exited, *a), container(&pod, "b", State::Exited, *b)];
        let observed = Observed { sandboxes: vec![sandbox(true)], containers };
        assert_eq!(names(&decide(&pod, &observed, &ready())), *expected, "{policy} {a} {b}");
    }
}

#[test]
fn a_killed_container_restarts_whatever_its_exit_code() {
    for (policy, is_changed, expected) in [
        ("OnFailure", false, true),
        ("OnFailure", true, true),
        ("Never", false, false),
        ("Never", true, true),
    ] {
        let (pod, mut memory) =
            (pod(json!({"restartPolicy": policy, "containers": [{"name": "a"}]})), ready());
        let mut running = container(&pod, "a", State::Running, 0);
        if is_changed {
            running.hash = "other".into();
        }
        memory.health.entry(running.id.clone()).or_default().liveness_failed = !is_changed;
        let observed = Observed { sandboxes: vec![sandbox(true)], containers: vec![running] };
        let actions = decide(&pod, &observed, &memory).actions;
        assert!(
            matches!(actions[..], [Action::Kill { again, .. }] if again == expected),
            "{policy} {actions:?}"
        );
        let observed = Observed { sandboxes: vec![sandbox(false)], ..observed };
        let actions = decide(&pod, &observed, &memory).actions;
        assert!(matches!(actions[..], [Action::Kill { again, .. }] if again == (policy == "OnFailure")));
    }
}

#[test]
fn an_adopted_pod_needs_nothing_but_its_volumes() {
    let pod = two_containers("Always");
    let containers = vec![container(&pod, "a", State::Running, 0), container(&pod, "b", State::Running, 0)];
    let observed = Observed { sandboxes: vec![sandbox(true)], containers };
    assert_eq!(names(&decide(&pod, &observed, &Memory::default())), ["mount"]);
    assert!(names(&decide(&pod, &observed, &ready())).is_empty());
}

#[test]
fn a_pod_terminates_in_order_and_a_shorter_grace_period_overrides() {
    let json = json!({
        "metadata": {"name": "p", "namespace": "ns", "uid": "u", "deletionTimestamp": "2026-01-01T00:00:00Z",
            "deletionGracePeriodSeconds": 9},
        "spec": {"initContainers": [
                {"name": "s1", "restartPolicy": "Always"}, {"name": "s2", "restartPolicy": "Always"}],
            "containers": [{"name": "a"}]},
    });
    let pod: Pod = serde_json::from_value(json).unwrap();
    let all = ["a", "s2", "s1"].map(|name| container(&pod, name, State::Running, 0)).to_vec();
    let mut observed = Observed { sandboxes: vec![sandbox(true)], containers: all };
    let mut memory = ready();
    let expected = ["kill a 9", "kill s2 9 after a-0", "kill s1 9 after a-0 s2-0"];
    assert_eq!(names(&decide(&pod, &observed, &memory)), expected);
    observed.containers.clear();
    assert_eq!(names(&decide(&pod, &observed, &memory)), ["stop sandbox"]);
    memory.done.insert(Key::StopSandbox("s".into()));
    assert_eq!(names(&decide(&pod, &observed, &memory)), ["tear down"]);
    memory.done.insert(Key::TearDown);
    let plan = decide(&pod, &observed, &memory);
    assert!(plan.finished);
    assert_eq!(names(&plan), ["delete"]);

    observed.containers = vec![container(&pod, "a", State::Running, 0)];
    memory.busy.insert(Key::Kill("a-0".into()));
    memory.kills.insert("a-0".into(), 9);
    assert!(names(&decide(&pod, &observed, &memory)).is_empty());
    memory.kills.insert("a-0".into(), 30);
    assert_eq!(names(&decide(&pod, &observed, &memory)), ["kill a 9 after a-0"]);
}

#[test]
fn the_latest_dead_container_is_kept() {
    let pod = two_containers("Always");
    let mut containers =
        vec![container(&pod, "b", State::Running, 0), container(&pod, "a", State::Running, 0)];
    for dead in ["a-3", "a-2", "a-1"] {
        containers.push(Container { id: dead.into(), ..container(&pod, "a", State::Exited, 1) });
    }
    let observed = Observed { sandboxes: vec![sandbox(true)], containers };
    assert_eq!(names(&decide(&pod, &observed, &ready())), ["remove a-2", "remove a-1"]);
}

#[test]
fn ephemeral_containers_run_once_without_waiting() {
    let pod = pod(json!({
        "initContainers": [{"name": "setup"}],
        "containers": [{"name": "a"}],
        "ephemeralContainers": [{"name": "debug", "targetContainerName": "a"}],
    }));
    let mut observed = Observed { sandboxes: vec![sandbox(true)], containers: vec![] };
    assert_eq!(names(&decide(&pod, &observed, &ready())), ["start debug 0", "start setup 0"]);
    observed.containers = ["setup", "debug"].map(|name| container(&pod, name, State::Exited, 0)).to_vec();
    assert_eq!(names(&decide(&pod, &observed, &ready())), ["start a 0"]);

    // Even if the runtime lost the container, the pod status shows that it already ran.
    let status = json!({"ephemeralContainerStatuses": [{"name": "debug", "containerID": "x://y", "image": "",
        "imageID": "", "ready": false, "restartCount": 0}]});
    let remembered = Pod { status: serde_json::from_value(status).unwrap(), ..pod };
    observed.containers.clear();
    assert_eq!(names(&decide(&remembered, &observed, &ready())), ["start setup 0"]);
}

#[test]
fn a_container_is_replaced_only_when_no_instance_can_run() {
    use State::{Created, Exited, Running, Unknown};
    let table: [(&[State], Option<Key>, &[&str]); 7] = [
        (&[Created], None, &["remove a-0"]),
        (&[Created], Some(Key::Start("a".into())), &[]),
        (&[], Some(Key::Remove("a-0".into())), &[]),
        (&[Unknown], None, &["kill a 30"]),
        (&[Exited, Created], None, &["remove a-0"]),
        (&[Exited, Running], None, &["kill a 30"]),
        (&[Running, Running], None, &["kill a 30"]),
    ];
    for spec in [
        json!({"containers": [{"name": "a"}]}),
        json!({"initContainers": [{"name": "a"}], "containers": [{"name": "b"}]}),
        json!({"initContainers": [{"name": "a", "restartPolicy": "Always"}], "containers": [{"name": "b"}]}),
    ] {
        let pod = pod(spec);
        for (states, busy, expected) in &table {
            let containers = states.iter().map(|state| container(&pod, "a", *state, 1)).collect();
            let observed = Observed { sandboxes: vec![sandbox(true)], containers };
            let memory = Memory { busy: busy.iter().cloned().collect(), ..ready() };
            assert_eq!(names(&decide(&pod, &observed, &memory)), *expected, "{states:?} {busy:?}");
        }
    }
}

#[test]
fn an_evicted_pod_fails_only_when_no_container_can_start() {
    let pod = two_containers("Always");
    let phase = |observed: &Observed, memory: &Memory| {
        let context = Context { pod: &pod, observed, memory, last: spec::status(&pod), now: NOW };
        status::generate(context, &plan(context), &status::Node::default()).phase.unwrap()
    };
    let mut observed = Observed { sandboxes: vec![sandbox(true)], containers: vec![] };
    let mut memory = Memory { stopped: Some(Stop::new("Evicted", "low on memory")), ..ready() };
    assert_eq!(phase(&Observed::default(), &memory), "Failed");
    memory.busy.insert(Key::Start("a".into()));
    assert_eq!(phase(&Observed::default(), &memory), "Pending");
    memory.busy.clear();
    observed.containers.push(container(&pod, "a", State::Created, 0));
    assert_eq!(phase(&observed, &memory), "Pending");
    memory.done.insert(Key::StopSandbox("s".into()));
    assert_eq!(phase(&observed, &memory), "Failed");
}

#[test]
fn a_pod_is_terminal_only_after_all_of_its_containers_have_exited() {
    let pod = pod(json!({"restartPolicy": "Never", "containers": [{"name": "main"}],
        "initContainers": [{"name": "side", "restartPolicy": "Always"}, {"name": "init"}],
        "ephemeralContainers": [{"name": "debug"}]}));
    // The container that exits last, the exit codes of the others, and the phases before and after its exit.
    for (last, exited, expected) in [
        ("side", &[("init", 0), ("main", 0)][..], ["Running", "Succeeded"]),
        ("side", &[("init", 0), ("main", 1)], ["Running", "Failed"]),
        ("side", &[("init", 1)], ["Pending", "Failed"]),
        ("debug", &[("side", 0), ("init", 1)], ["Pending", "Failed"]),
    ] {
        let phases = [State::Running, State::Exited].map(|state| {
            let others = exited.iter().map(|(name, code)| container(&pod, name, State::Exited, *code));
            let containers = others.chain([container(&pod, last, state, 137)]).collect();
            let observed = Observed { sandboxes: vec![sandbox(true)], containers };
            let memory = Memory { done: [Key::StopSandbox("s".into())].into(), ..ready() };
            let context = Context {
                pod: &pod,
                observed: &observed,
                memory: &memory,
                last: spec::status(&pod),
                now: NOW,
            };
            let node = status::Node::default();
            status::generate(context, &plan(context), &node).phase.unwrap()
        });
        assert_eq!(phases, expected, "{last} {exited:?}");
    }
}
