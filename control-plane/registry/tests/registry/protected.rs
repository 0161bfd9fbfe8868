//! Invariant C13: labels and annotations do not widen a permission.

use std::sync::Arc;

use api::objects::Target;
use registry::{
    Caller,
    admission::expressions::{Check, Decision},
    outbound::Authorization,
};
use serde_json::{Value, json};

use crate::support::{World, as_node, at, deployment, pod, world};

const HOOK: &str = "volumes.kontiki.io/pre-backup";
const RESTORED: &str = "volumes.kontiki.io/restored";
const EPOCH: &str = "volumes.kontiki.io/epoch";
const BACKUPS: &str = "system:kontiki:plugin:volume-backups";

/// Grants each user the one permission that the user name spells.
pub struct ByName;

impl Authorization for ByName {
    fn decide(&self, caller: &Caller, check: &Check<'_>, verb: &str) -> Decision {
        let Check { resource, subresource, namespace, name, .. } = check;
        let allowed = caller.user == format!("{verb} {resource}/{subresource} {namespace}/{name}");
        Decision { allowed, ..Decision::default() }
    }
}

fn volume(annotations: Value) -> Value {
    json!({"metadata": {"name": "x", "annotations": annotations}, "spec": {
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/v"}}})
}

async fn write(world: &mut World, user: &str, target: &Target, metadata: Value) -> u16 {
    world.caller = user.strip_prefix("node ").map_or_else(|| Caller::new(user, &[]), as_node);
    world.merge(target, json!({"metadata": metadata})).await.map_or_else(|status| status.code, |_| 200)
}

#[tokio::test]
async fn only_its_writers_add_change_or_remove_a_key() {
    let mut world = world().await;
    world.registry.set_authorization(Arc::new(ByName));
    for (resource, object) in [
        ("pods", pod("x")),
        ("deployments", deployment("x")),
        ("persistentvolumes", volume(json!({}))),
        ("nodes", json!({"metadata": {"name": "x"}})),
        ("namespaces", json!({"metadata": {"name": "x"}})),
    ] {
        world.create(resource, object).await.unwrap();
    }
    let manager = "system:kube-controller-manager";
    for (path, key, writer) in [
        ("pods/", HOOK, "create pods/exec d/x"),
        ("pods/status", HOOK, "create pods/exec d/x"),
        ("pods/status", "volumes.kontiki.io/freeze-timeout", "patch pods/ d/x"),
        ("pods/status", "volumes.kontiki.io/freeze-timeout", "update pods/ d/x"),
        ("deployments/status", "multicluster.kontiki.io/local-replicas", "patch deployments/ d/x"),
        ("persistentvolumes/", RESTORED, BACKUPS),
        ("persistentvolumes/status", EPOCH, BACKUPS),
        ("persistentvolumes/", RESTORED, "write protecteddata/ /volume-restored"),
        ("nodes/", "kontiki.io/leaving", "delete nodes/ /x"),
        ("nodes/", "removed-volume.kontiki.io/v", manager),
        ("nodes/status", "kontiki.io/join-key", manager),
        ("nodes/status", "kontiki.io/local-volumes", "node x"),
        ("nodes/status", "kontiki.io/wireguard-public-key", "node x"),
        ("namespaces/finalize", "kontiki.io/restore-generation", "write protecteddata/ /restore-generation"),
    ] {
        let (resource, subresource) = path.split_once('/').unwrap();
        let target = at(resource, "x").subresource(subresource);
        // A write to a Deployment's status subresource ignores labels for every user.
        let fields =
            if path == "deployments/status" { &["annotations"][..] } else { &["labels", "annotations"] };
        for &field in fields {
            for value in [Some("1"), Some("2"), None] {
                for (user, key, code) in [("add-on", key, 403), (writer, key, 200), ("add-on", "a.io/b", 200)]
                {
                    let found = write(&mut world, user, &target, json!({field: {key: value}})).await;
                    assert_eq!(found, code, "{user}: {path} {field} {key}={value:?}");
                }
            }
        }
    }
    let setting = json!({"annotations": {"volumes.kontiki.io/freeze-timeout": "1s"}});
    assert_eq!(write(&mut world, "add-on", &at("pods", "x"), setting).await, 200);
}

#[tokio::test]
async fn a_binding_cannot_add_a_backup_hook() {
    let mut world = world().await;
    world.create("pods", pod("x")).await.unwrap();
    world.caller = Caller::new("scheduler", &[]);
    for (key, code) in [(HOOK, Some(403)), ("a.io/b", None)] {
        let binding = json!({"metadata": {"name": "x", "annotations": {key: "[]"}}, "target": {"name": "n"}});
        let bound = world.create_at(&at("pods", "x").subresource("binding"), binding).await;
        assert_eq!(bound.err().map(|status| status.code), code);
    }
}

#[tokio::test]
async fn an_exported_object_is_created_without_the_keys_of_other_writers() {
    let mut world = world().await;
    world.caller = Caller::new("restorer", &[]);
    let exported = volume(json!({RESTORED: "true", EPOCH: "2"}));
    let written = world.create_with("persistentvolumes", exported, &World::strict()).await.unwrap();
    assert!(written.warnings.concat().contains(RESTORED));
    let stored = world.get("persistentvolumes", "x").await.unwrap();
    assert_eq!(stored["metadata"]["annotations"], json!({EPOCH: "2"}));
    world.delete("persistentvolumes", "x", json!({})).await.unwrap();
}
