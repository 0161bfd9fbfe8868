//! Tests for restore plans and the review of their effects.

use api::meta;
use registry::Catalog;
use serde_json::{Value, json};

use super::{
    Mode, effects,
    plan::{Intent, Item, Items, Key, Run, Task, blocking_deletion, dependents, plan},
};

/// Builds an object whose UID is its name. A `!` prefix marks the owner as its controller.
fn object(name: &str, owner: &str, spec: Value) -> Value {
    let uid = owner.trim_start_matches('!');
    let reference = json!({"kind": "Owner", "name": uid, "uid": uid, "controller": owner.starts_with('!')});
    let owners = if owner.is_empty() { json!([]) } else { json!([reference]) };
    json!({"metadata": {"name": name, "uid": name, "ownerReferences": owners}, "spec": spec})
}

fn items(all: Vec<(&str, Option<Value>, Option<Value>)>) -> Items {
    let catalog = Catalog::builtin();
    let item = |(plural, then, now): (&str, Option<Value>, Option<Value>)| {
        let row = catalog.rows().iter().find(|row| row.plural == plural).unwrap().clone();
        let name = meta::name(then.as_ref().or(now.as_ref()).unwrap()).to_owned();
        (Key { resource: row.group_resource(), namespace: "a".into(), name }, Item::new(&row, then, now))
    };
    all.into_iter().map(item).collect()
}

fn tasks<'a>(items: &'a Items, mode: Mode, prune: bool, named: &str) -> Vec<Task<'a>> {
    let root = items.keys().find(|key| key.name == named).unwrap();
    effects::review(plan(items, Intent { mode, prune, root }), items, items)
}

/// Plans a restore and formats each step as a line. `!` marks a step that makes the restore incomplete. The
/// line ends with the objects that the step protects from deletion or leaves to the garbage collector.
fn steps(items: &Items, mode: Mode, prune: bool, named: &str) -> Vec<String> {
    let line = |task: &Task<'_>| {
        let mark = if task.shortfall.is_some() { "!" } else { "" };
        let others = task.spared.iter().chain(task.collected.iter().map(|(key, _)| key));
        others.fold(format!("{:?} {}{mark}", task.verb, task.key.name), |line, key| {
            format!("{line} {}", key.name)
        })
    };
    tasks(items, mode, prune, named).iter().map(line).collect()
}

type Row<'a> = (&'a str, Option<Value>, Option<Value>);

/// Returns the given objects plus an unchanged namespace `a`.
fn namespace(mut all: Vec<Row<'_>>) -> Items {
    all.push(changed("namespaces", "a", json!({}), json!({})));
    items(all)
}

fn prune(all: Vec<Row<'_>>) -> Vec<String> {
    steps(&namespace(all), Mode::Rollback, true, "a")
}

fn changed<'a>(plural: &'a str, name: &str, then: Value, now: Value) -> Row<'a> {
    (plural, Some(object(name, "", then)), Some(object(name, "", now)))
}

fn added<'a>(plural: &'a str, name: &str, owner: &str) -> Row<'a> {
    (plural, None, Some(object(name, owner, json!({}))))
}

fn set(replicas: i64, policy: &str) -> Value {
    json!({"replicas": replicas, "volumeClaimTemplates": [{"metadata": {"name": "data"}}],
        "persistentVolumeClaimRetentionPolicy": {"whenScaled": policy, "whenDeleted": policy}})
}

fn gone<'a>(plural: &'a str, name: &str, owner: &str) -> (&'a str, Option<Value>, Option<Value>) {
    (plural, Some(object(name, owner, json!({}))), None)
}

#[test]
fn a_namespace_is_restored_in_order_without_derived_objects() {
    let mut done = object("migration", "", json!({}));
    done["status"] = json!({"conditions": [{"type": "Complete", "status": "True"}]});
    let all = items(vec![
        gone("resourcequotas", "quota", ""),
        gone("configmaps", "of-db", "db"),
        gone("configmaps", "kube-root-ca.crt", ""),
        gone("statefulsets", "db", ""),
        gone("pods", "db-0", "!db"),
        gone("persistentvolumeclaims", "data-db-0", "!db"),
        gone("secrets", "password", "!db"),
        ("services", Some(object("svc", "", json!({"selector": {"a": "b"}}))), None),
        gone("endpoints", "svc", ""),
        ("jobs", Some(done), None),
        gone("namespaces", "a", ""),
    ]);
    let expected = [
        "Create a",
        "Create password",
        "Create data-db-0",
        "Create svc",
        "Create db",
        "Skip migration",
        "Create quota",
        "Create of-db",
    ];
    assert_eq!(steps(&all, Mode::Undelete, false, "a"), expected);
    assert!(steps(&all, Mode::Undelete, false, "migration").contains(&"Create migration".to_owned()));
    assert!(steps(&all, Mode::Undelete, false, "db-0").contains(&"Skip db-0!".to_owned()));
}

#[test]
fn only_a_rollback_changes_what_exists_and_only_pruning_deletes() {
    let with =
        |name: &str, owner: &str, replicas: i64| Some(object(name, owner, json!({"replicas": replicas})));
    let all = items(vec![
        ("deployments", with("web", "", 1), with("web", "", 2)),
        ("deployments", with("same", "", 1), with("same", "", 1)),
        ("secrets", with("renewed", "!web", 1), with("renewed", "!web", 2)),
        ("configmaps", None, with("new", "", 1)),
        ("persistentvolumeclaims", None, with("data", "", 1)),
    ]);
    assert!(steps(&all, Mode::Undelete, true, "same").is_empty());
    assert_eq!(steps(&all, Mode::Rollback, false, "same"), ["Skip new", "Skip data", "Update web"]);
    assert_eq!(steps(&all, Mode::Rollback, true, "same"), ["Skip data", "Update web", "Delete new"]);
}

#[test]
fn dependents_are_found_transitively_despite_cycles() {
    let candidates = items(vec![
        gone("statefulsets", "set", "!db"),
        gone("persistentvolumeclaims", "data", "!set"),
        gone("configmaps", "x", "y"),
        gone("configmaps", "y", "x"),
    ]);
    assert_eq!(
        steps(&candidates, Mode::Undelete, false, "x"),
        ["Create data", "Skip set", "Create x", "Create y"]
    );
    let found = dependents(&items(vec![gone("deployments", "db", "")]), candidates);
    assert_eq!(found.keys().map(|key| key.name.as_str()).collect::<Vec<_>>(), ["data", "set"]);
}

#[test]
fn scaling_down_deletes_no_claim() {
    let claim = || changed("persistentvolumeclaims", "data-db-1", json!({}), json!({}));
    let mut shifted = set(2, "Delete");
    shifted["ordinals"] = json!({"start": 2});
    for (then, now, expected) in [
        (set(1, "Delete"), set(2, "Delete"), "Update db! data-db-1"),
        (set(1, "Delete"), set(2, "Retain"), "Update db! data-db-1"),
        (shifted, set(2, "Delete"), "Update db! data-db-1"),
        (set(1, "Retain"), set(2, "Delete"), "Update db"),
        (set(3, "Delete"), set(2, "Delete"), "Update db"),
    ] {
        assert_eq!(prune(vec![changed("statefulsets", "db", then, now), claim()]), [expected]);
    }
    let limit =
        |max: i64| json!({"maxReplicas": max, "scaleTargetRef": {"kind": "StatefulSet", "name": "db"}});
    for (max, expected) in [(1, "Skip auto! data-db-1"), (2, "Update auto")] {
        let db = changed("statefulsets", "db", set(2, "Delete"), set(2, "Delete"));
        assert_eq!(
            prune(vec![changed("horizontalpodautoscalers", "auto", limit(max), limit(5)), db, claim()]),
            [expected]
        );
    }
}

#[test]
fn a_stateful_set_warns_that_a_broken_pod_blocks_its_rollback() {
    for (field, notes) in [("template", 1), ("minReadySeconds", 0)] {
        let all = items(vec![changed("statefulsets", "db", json!({field: 1}), json!({field: 2}))]);
        assert_eq!(tasks(&all, Mode::Rollback, false, "db")[0].notes.len(), notes, "{field}");
    }
}

#[test]
fn pruning_lists_what_is_collected_and_spares_data() {
    let with = |dependent| {
        prune(vec![added("configmaps", "top", ""), added("services", "middle", "!top"), dependent])
    };
    assert_eq!(with(added("pods", "x", "!middle")), ["Delete top middle"]);
    assert_eq!(with(added("secrets", "x", "!middle")), ["Delete top middle x"]);
    for plural in ["persistentvolumeclaims", "persistentvolumes", "namespaces", "customresourcedefinitions"] {
        assert_eq!(with(added(plural, "x", "!middle")), ["Skip top! x"], "{plural}");
    }
    let adopted = ("secrets", Some(object("x", "", json!({}))), Some(object("x", "middle", json!({}))));
    assert_eq!(with(adopted), ["Skip top! x"]);

    let mut shared = object("x", "", json!({}));
    shared["metadata"]["ownerReferences"] = json!([{"uid": "one"}, {"uid": "two"}]);
    let all = vec![
        added("configmaps", "one", ""),
        added("configmaps", "two", ""),
        ("persistentvolumeclaims", None, Some(shared)),
    ];
    assert_eq!(prune(all), ["Skip x", "Delete one", "Skip two! x"]);

    let all = vec![
        ("statefulsets", None, Some(object("db", "", set(1, "Delete")))),
        added("persistentvolumeclaims", "data-db-0", ""),
    ];
    assert_eq!(prune(all), ["Skip data-db-0", "Skip db! data-db-0"]);
}

#[test]
fn a_released_volume_stays_retained() {
    let policy = |word: &str| json!({"persistentVolumeReclaimPolicy": word});
    assert_eq!(
        prune(vec![changed("persistentvolumes", "v", policy("Delete"), policy("Retain"))]),
        ["Skip v!"]
    );
}

#[test]
fn an_undeleted_volume_is_retained_unless_it_has_a_trash() {
    for (provisioner, expected) in [("ebs.csi.aws.com", "Create v!"), ("kontiki.io/local", "Create v")] {
        let spec = json!({"persistentVolumeReclaimPolicy": "Delete", "claimRef": {"uid": "gone"}});
        let mut volume = object("v", "", spec);
        volume["metadata"]["annotations"] = json!({"pv.kubernetes.io/provisioned-by": provisioner});
        let all = items(vec![("persistentvolumes", Some(volume), None)]);
        assert_eq!(steps(&all, Mode::Undelete, false, "v"), [expected]);
    }
}

#[test]
fn a_snapshot_is_not_taken_again() {
    let resource = crate::selection::resource("snapshot.storage.k8s.io", "volumesnapshots");
    for (source, expected) in
        [("persistentVolumeClaimName", "Skip s!"), ("volumeSnapshotContentName", "Create s")]
    {
        let mut all =
            namespace(vec![("pods", Some(object("s", "", json!({"source": {source: "x"}}))), None)]);
        let (key, item) = all.pop_last().unwrap();
        all.insert(Key { resource: resource.clone(), ..key }, item);
        for named in ["a", "s"] {
            assert_eq!(steps(&all, Mode::Undelete, false, named), [expected]);
        }
    }
}

#[test]
fn a_job_runs_again_only_if_it_is_known_not_to_have_finished() {
    for (run, expected) in
        [(Run::Unfinished, "Create j"), (Run::Finished, "Skip j"), (Run::Unknown, "Skip j!")]
    {
        let mut all = namespace(vec![gone("jobs", "j", "")]);
        all.values_mut().for_each(|item| item.run = run);
        assert_eq!(steps(&all, Mode::Rollback, false, "a"), [expected]);
        assert_eq!(steps(&all, Mode::Rollback, false, "j"), ["Create j"]);
    }
}

#[test]
fn a_revocation_is_undone_only_by_name_and_with_a_warning() {
    let mut token = object("token", "", json!({}));
    token["type"] = api::identity::TOKEN_SECRET_TYPE.into();
    for (within, row, is_skipped) in [
        ("kube-system", gone("secrets", "bootstrap-token-abcdef", ""), true),
        ("kube-system", changed("configmaps", api::revocation::NAME, json!(1), json!(2)), true),
        ("kube-system", added("configmaps", api::revocation::NAME, ""), true),
        ("kube-system", changed("configmaps", apiserver::pki::CA_CONFIG_MAP, json!(1), json!(2)), true),
        (api::identity::LEFT_NAMESPACE, added("configmaps", "node-1", ""), true),
        ("shop", ("secrets", Some(token), None), true),
        ("shop", gone("secrets", "password", ""), false),
        ("shop", gone("rolebindings", "ann", ""), false),
    ] {
        let all: Items = namespace(vec![row])
            .into_iter()
            .map(|(key, item)| (Key { namespace: within.into(), ..key }, item))
            .collect();
        let task = tasks(&all, Mode::Rollback, true, "a").remove(0);
        assert_eq!(task.verb == crate::wire::Verb::Skip, is_skipped, "{}", task.key);
        assert!(
            tasks(&all, Mode::Rollback, true, &task.key.name)[0].notes[0].starts_with("WARNING"),
            "{}",
            task.key
        );
    }
}

#[test]
fn an_operation_is_not_restored_even_by_name() {
    let finalized = changed("configmaps", "x", json!({"goal": "Finalize"}), json!({"goal": "Upgrade"}));
    for (plural, row, expected) in [
        ("upgrades", finalized, "Skip x!"),
        ("upgrades", added("configmaps", "x", ""), "Skip x!"),
        ("volumeoperations", gone("configmaps", "x", ""), "Skip x!"),
        ("volumetasks", gone("configmaps", "x", ""), "Skip x!"),
        ("backuplocations", gone("configmaps", "x", ""), "Create x"),
    ] {
        let resource = crate::selection::resource("kontiki.io", plural);
        let all: Items =
            items(vec![row]).into_values().map(|item| (Key::new(resource.clone(), "", "x"), item)).collect();
        assert_eq!(steps(&all, Mode::Rollback, true, "x"), [expected], "{plural}");
    }
}

#[test]
fn a_helm_release_keeps_one_deployed_revision() {
    let record = |version: u8, status: &str| {
        let name = format!("sh.helm.release.v1.web.v{version}");
        Some(json!({"metadata": {"name": name, "uid": name, "labels": {"name": "web", "status": status}}}))
    };
    let all = namespace(vec![
        ("secrets", record(1, "deployed"), record(1, "superseded")),
        ("secrets", None, record(2, "deployed")),
    ]);
    let of =
        |prune| steps(&all, Mode::Rollback, prune, "a").join(", ").replace("sh.helm.release.v1.web.", "");
    assert_eq!(of(false), "Skip v1, Skip v2");
    assert_eq!(of(true), "Update v1, Delete v2");
}

#[test]
fn an_owner_does_not_return_while_its_claim_awaits_collection() {
    let claim = |owner: &str| Some(object("data", owner, json!({})));
    for (now, is_obstacle) in [(claim("!db"), true), (claim(""), false), (None, false)] {
        let all = items(vec![gone("statefulsets", "db", ""), ("persistentvolumeclaims", claim("!db"), now)]);
        assert_eq!(blocking_deletion(&all, &tasks(&all, Mode::Undelete, false, "db")).is_some(), is_obstacle);
    }
}

#[test]
fn a_stateful_set_does_not_return_while_its_claim_is_terminating() {
    for (name, is_obstacle) in [("data-db-0", true), ("data-db-other-0", false)] {
        let then = object(name, "", json!({}));
        let mut now = then.clone();
        now["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        let all = items(vec![
            ("statefulsets", Some(object("db", "", set(1, "Retain"))), None),
            ("persistentvolumeclaims", Some(then), Some(now)),
        ]);
        assert_eq!(blocking_deletion(&all, &tasks(&all, Mode::Undelete, false, "db")).is_some(), is_obstacle);
    }
}

#[test]
fn a_rollback_does_not_add_a_replica_whose_claim_is_being_deleted() {
    let claim = object("data-db-1", "", json!({}));
    let (mut terminating, mut leaving) = (claim.clone(), claim.clone());
    terminating["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    leaving["metadata"]["ownerReferences"] = json!([{"kind": "Pod", "uid": "pod", "controller": true}]);
    for (now, replicas, is_obstacle) in
        [(&terminating, 1, true), (&leaving, 1, true), (&claim, 1, false), (&terminating, 3, false)]
    {
        let all = items(vec![
            changed("statefulsets", "db", set(2, "Delete"), set(replicas, "Delete")),
            ("persistentvolumeclaims", Some(claim.clone()), Some(now.clone())),
        ]);
        assert_eq!(blocking_deletion(&all, &tasks(&all, Mode::Rollback, false, "db")).is_some(), is_obstacle);
    }
}
