//! Resource quota enforcement, including with concurrent writers on several servers.

use api::Reason;
use futures::future::join_all;
use registry::Options;
use serde_json::{Value, json};

use crate::support::{World, at, config_map, pod, service, world};

/// Creates a quota with the status that the controller would set.
pub async fn limit(world: &World, hard: Value, used: Value) {
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": hard}});
    world.create("resourcequotas", quota).await.unwrap();
    let status = json!({"status": {"hard": hard, "used": used}});
    world.merge(&at("resourcequotas", "q").subresource("status"), status).await.unwrap();
    // Wait until the quota is in the cache.
    world.list("resourcequotas", Default::default()).await.unwrap();
}

async fn used(world: &World) -> Value {
    world.get("resourcequotas", "q").await.unwrap()["status"]["used"].clone()
}

#[tokio::test]
async fn concurrent_writers_on_two_servers_never_exceed_the_quota() {
    let world = world().await;
    limit(&world, json!({"configmaps": "7"}), json!({"configmaps": "0"})).await;
    let other = World::start(world.kv.clone(), Options::default(), Default::default()).await;
    other.registry.ready().await.unwrap();
    let creations = (0..40).map(|i| {
        let server = if i % 2 == 0 { &world } else { &other };
        server.create("configmaps", config_map(&format!("c{i}"), json!({})))
    });
    let (created, refused): (Vec<_>, Vec<_>) = join_all(creations).await.into_iter().partition(Result::is_ok);
    assert_eq!(created.len(), 7);
    assert!(refused.iter().all(|outcome| outcome.as_ref().is_err_and(|status| status.is(Reason::Forbidden))));
    assert_eq!(used(&world).await, json!({"configmaps": "7"}));
    assert_eq!(world.list("configmaps", Default::default()).await.unwrap().items.len(), 7);
}

#[tokio::test]
async fn pods_must_fit_the_quota_and_specify_resources() {
    let world = world().await;
    limit(&world, json!({"cpu": "1", "pods": "5"}), json!({"cpu": "600m", "pods": "1"})).await;
    let of = |name: &str, cpu: Option<&str>| {
        let mut object = pod(name);
        if let Some(cpu) = cpu {
            object["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
        }
        object
    };
    let refused = world.create("pods", of("p", Some("500m"))).await.unwrap_err();
    assert_eq!(refused.code, 403);
    assert_eq!(
        refused.message,
        "pods \"p\" is forbidden: exceeded quota: q, requested: cpu=500m, used: cpu=600m, limited: cpu=1"
    );
    let refused = world.create("pods", of("p", None)).await.unwrap_err();
    assert_eq!(refused.message, "pods \"p\" is forbidden: failed quota: q: must specify cpu for: c");
    world.create("pods", of("p", Some("400m"))).await.unwrap();
    assert_eq!(used(&world).await, json!({"cpu": "1", "pods": "2"}));
}

#[tokio::test]
async fn a_service_update_is_charged_for_the_increase() {
    let world = world().await;
    limit(&world, json!({"services.nodeports": "1"}), json!({"services.nodeports": "0"})).await;
    let spec = |kind: &str| json!({"type": kind, "ports": [{"port": 80}]});
    world.create("services", service("a", spec("ClusterIP"))).await.unwrap();
    assert_eq!(used(&world).await, json!({"services.nodeports": "0"}));
    let open =
        async |name: &str| world.merge(&at("services", name), json!({"spec": {"type": "NodePort"}})).await;
    open("a").await.unwrap();
    assert_eq!(used(&world).await, json!({"services.nodeports": "1"}));
    world.create("services", service("b", spec("ClusterIP"))).await.unwrap();
    assert_eq!(open("b").await.unwrap_err().code, 403);
}

#[tokio::test]
async fn dry_runs_consume_no_quota() {
    let world = world().await;
    limit(&world, json!({"configmaps": "1"}), json!({"configmaps": "0"})).await;
    let trial = registry::WriteOptions { dry_run: true, ..World::strict() };
    for name in ["a", "b"] {
        world.create_with("configmaps", config_map(name, json!({})), &trial).await.unwrap();
    }
    assert_eq!(used(&world).await, json!({"configmaps": "0"}));
}

#[tokio::test]
async fn claimed_devices_count_once_toward_their_extended_resource() {
    const GPU: &str = "requests.a.test/gpu";
    let world = world().await;
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "a.test/gpu"}});
    world.create("deviceclasses", class).await.unwrap();
    world.list("deviceclasses", Default::default()).await.unwrap();
    limit(&world, json!({GPU: "3"}), json!({GPU: "0"})).await;
    let mut user = pod("p");
    user["spec"]["containers"][0]["resources"] = json!({"limits": {"a.test/gpu": "1"}});
    let uid = world.create("pods", user).await.unwrap()["metadata"]["uid"].take();
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid, "controller": true});
    let claim = |name: &str, is_for_pod: &str| {
        let annotations = json!({api::quota::EXTENDED_CLAIM: is_for_pod});
        json!({"metadata": {"name": name, "annotations": annotations, "ownerReferences": [owner]},
            "spec": {"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu"}}]}}})
    };
    for (name, is_for_pod, total) in [("plain", "false", "2"), ("own", "true", "2"), ("forged", "true", "3")]
    {
        world.create("resourceclaims", claim(name, is_for_pod)).await.unwrap();
        // Wait until the claim is in the cache.
        world.list("resourceclaims", Default::default()).await.unwrap();
        assert_eq!(used(&world).await[GPU], total, "{name}");
    }
    // A server that has just started has not cached any DeviceClass yet.
    let other = World::start(world.kv.clone(), Options::default(), Default::default()).await;
    other.registry.ready().await.unwrap();
    let refused = other.create("resourceclaims", claim("more", "false")).await.unwrap_err();
    assert!(refused.message.contains("exceeded quota"), "{refused}");
}

#[tokio::test]
async fn unknown_usage_does_not_block_a_deletion() {
    let world = world().await;
    let mut object = service("a", json!({"ports": [{"port": 80}]}));
    object["metadata"]["finalizers"] = json!(["example.com/f"]);
    world.create("services", object).await.unwrap();
    limit(&world, json!({"services": "1"}), json!({})).await;
    world.delete("services", "a", json!({})).await.unwrap();
}
