use serde_json::json;

use super::*;

const ADD_ON: &str = "system:serviceaccount:kube-system:add-on";
const MIGRATOR: &str = "system:serviceaccount:kube-system:storage-version-migrator-controller";
const COLLECTOR: &str = "system:serviceaccount:kube-system:generic-garbage-collector";

/// A test user with a single permission, which is encoded in the user name.
struct User(&'static str, Vec<String>);

impl Requester for User {
    fn name(&self) -> &str {
        self.0
    }

    fn groups(&self) -> &[String] {
        &self.1
    }

    fn may(&self, verb: &str, _: &str, resource: &str, _: &str, name: &str) -> bool {
        self.0 == format!("{verb} {resource} {name}")
    }
}

fn example(row: &Row) -> Value {
    let name = if row.name.is_empty() { "x".to_owned() } else { row.name.replace('*', "x") };
    json!({"kind": row.kind, "metadata": {"namespace": row.namespace.replace('*', "x"), "name": name}})
}

fn patched(object: &Value, patch: &Value) -> Value {
    let mut object = object.clone();
    json_patch::merge(&mut object, patch);
    object
}

fn allows(user: &'static str, row: &Row, old: Option<&Value>, new: Option<&Value>) -> bool {
    let user = User(user, vec![identity::NODES.to_owned()]);
    forbidding_row(&user, (row.group, row.resource), old, new).is_none()
}

#[test]
fn each_object_is_accepted_by_its_own_row_alone() {
    for row in TABLE {
        let accepting = TABLE.iter().filter(|other| other.accept(Arc::new(example(row))).is_some());
        assert_eq!(accepting.map(|row| row.id).collect::<Vec<_>>(), [row.id]);
        assert_eq!(secret_resources().any(|secret| secret == (row.group, row.resource)), row.is_secret);
    }
}

#[test]
fn other_users_cannot_write_and_the_migrator_can_only_rewrite() {
    for row in TABLE.iter().filter(|row| !row.writers.contains(&Writer::Authorized)) {
        let old = example(row);
        let update = |patch| allows(ADD_ON, row, Some(&old), Some(&patched(&old, &patch)));
        let migrate = |patch| allows(MIGRATOR, row, Some(&old), Some(&patched(&old, &patch)));
        let rewrite = json!({"metadata": {"managedFields": []}});
        assert!(migrate(rewrite.clone()) && !migrate(json!({"data": {"a": "b"}})), "{}", row.id);
        assert_eq!(update(rewrite), row.is_republished, "{}", row.id);
        assert!(!allows(ADD_ON, row, None, Some(&old)), "{}", row.id);
        assert!(!update(json!({"data": {"a": "b"}})) && !update(json!({"immutable": true})), "{}", row.id);
        assert_eq!(update(json!({"metadata": {"ownerReferences": [{}]}})), row.is_republished, "{}", row.id);
        assert_eq!(allows(ADD_ON, row, Some(&old), None), row.is_republished, "{}", row.id);
    }
}

#[test]
fn a_writer_of_one_row_cannot_label_its_object_into_another() {
    let plain = example(&SCHEDULER_ELECTION);
    let labeled = patched(&plain, &json!({"metadata": {"labels": {identity::SERVER_LEASE: "true"}}}));
    assert!(!allows("system:kube-scheduler", &SERVERS, Some(&plain), Some(&labeled)));
    assert!(!allows("system:kube-scheduler", &SERVERS, Some(&labeled), Some(&plain)));
}

#[test]
fn writers_are_confined_to_their_rows() {
    for (user, row, expected) in [
        ("system:node:x", &HEARTBEATS, true),
        ("system:node:y", &HEARTBEATS, false),
        ("patch nodes/status x", &HEARTBEATS, true),
        ("delete nodes x", &DEPARTED_NODES, true),
        ("delete nodes y", &DEPARTED_NODES, false),
        ("write protecteddata dns", &DNS, true),
        ("write protecteddata dns", &CLUSTER_CA, false),
        ("system:kube-scheduler", &SCHEDULER_ELECTION, true),
        ("system:kube-scheduler", &CONTROLLER_ELECTION, false),
        ("system:kube-controller-manager", &CONTROLLER_ELECTION, true),
        ("system:serviceaccount:kube-system:root-ca-cert-publisher", &ROOT_CA, true),
        ("system:serviceaccount:shop:root-ca-cert-publisher", &ROOT_CA, false),
        ("system:kontiki:plugin:clusterset-network", &REMOTE_NODES, true),
        ("system:kontiki:plugin:clusterset-placement", &REMOTE_NODES, false),
        ("system:kontiki:plugin:clusterset-placement", &MEMBERSHIP, false),
    ] {
        assert_eq!(allows(user, row, None, Some(&example(row))), expected, "{user} {}", row.id);
    }
}

#[test]
fn the_garbage_collector_only_follows_owners() {
    let plain = example(&DNS);
    let owned = patched(&plain, &json!({"metadata": {"ownerReferences": [{}]}}));
    assert!(allows(COLLECTOR, &DNS, Some(&owned), None));
    assert!(allows(COLLECTOR, &DNS, Some(&owned), Some(&plain)));
    assert!(!allows(COLLECTOR, &DNS, Some(&plain), None));
    assert!(!allows(COLLECTOR, &DNS, Some(&owned), Some(&patched(&owned, &json!({"data": {"a": "b"}})))));
}

#[test]
fn a_work_cannot_write_protected_data_on_a_member() {
    for row in TABLE.iter().filter(|row| !row.writers.contains(&Writer::Authorized)) {
        assert!(
            !allows("system:kontiki:plugin:clusterset-placement", row, None, Some(&example(row))),
            "{}",
            row.id
        );
    }
}

#[test]
fn writers_are_internal_identities_unless_kubernetes_has_them() {
    let upstream = [
        "system:kube-scheduler",
        "kube-scheduler",
        "kube-controller-manager",
        "bootstrap-signer",
        "certificate-controller",
        "node-controller",
        "root-ca-cert-publisher",
    ];
    for writer in TABLE.iter().flat_map(|row| row.writers) {
        let (name, subject) = match *writer {
            Writer::User(name) | Writer::Group(name) => (name, name.to_owned()),
            Writer::Controller(name) => (name, identity::service_account_user("kube-system", name)),
            Writer::Plugin(name) => (name, format!("system:kontiki:plugin:{name}")),
            Writer::Authorized | Writer::Node | Writer::AssignedNode | Writer::NodePermission(..) => continue,
        };
        assert_eq!(identity::is_internal(&subject), !upstream.contains(&name), "{subject}");
    }
}

#[test]
fn a_node_only_reports_on_its_own_volume_tasks() {
    let task = patched(&example(&VOLUME_TASKS), &json!({"spec": {"nodeName": "a", "volume": "own"}}));
    let update = |user, patch| allows(user, &VOLUME_TASKS, Some(&task), Some(&patched(&task, &patch)));
    assert!(update("system:node:a", json!({"status": {"phase": "Running"}})));
    assert!(!update("system:node:b", json!({"status": {"phase": "Running"}})));
    assert!(!update("system:node:a", json!({"spec": {"volume": "other"}})));
    assert!(!allows("system:node:a", &VOLUME_TASKS, None, Some(&task)));
    assert!(!allows("system:node:a", &VOLUME_TASKS, Some(&task), None));
}
