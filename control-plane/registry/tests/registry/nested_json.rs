//! JSON inside the strings of an object is subject to the same limits as a request body.

use api::{GroupVersionResource, objects::Target};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use registry::{Options, encryption::Encryption};
use serde_json::{Value, json};
use store_client::{KeyRange, Kv as _, Op, Range, Txn};

use crate::support::{World, config_map, pod, world};

const AUTOSCALERS: &str = "horizontalpodautoscalers";

fn in_lists(depth: usize, inner: &str) -> String {
    "[".repeat(depth) + inner + &"]".repeat(depth)
}

/// Returns a document that overflows the stack of a parser that expands `serde_json`'s reserved key.
fn overflowing() -> String {
    (0..130).fold("1".to_owned(), |inner, _| {
        let inner = inner.replace('\\', r"\u005c").replace('"', r"\u0022");
        in_lists(100, &format!(r#"{{"$serde_json::private::RawValue":"{inner}"}}"#))
    })
}

fn autoscaler(field: &str, text: &str) -> Value {
    let key = format!("autoscaling.alpha.kubernetes.io/{field}");
    json!({"metadata": {"name": "a", "annotations": {key: text}},
        "spec": {"maxReplicas": 2,
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"}}})
}

#[tokio::test]
async fn documents_in_strings_do_not_overflow_the_stack() {
    let (world, text) = (world().await, overflowing());
    let data = json!({".dockerconfigjson": STANDARD.encode(format!(r#"{{"x":{text}}}"#))});
    let secret = json!({"metadata": {"name": "s"}, "type": "kubernetes.io/dockerconfigjson", "data": data});
    assert_eq!(world.create("secrets", secret).await.unwrap_err().code, 422);

    let mut pod = pod("p");
    pod["metadata"]["annotations"] = json!({"scheduler.alpha.kubernetes.io/tolerations": text});
    assert_eq!(world.create("pods", pod).await.unwrap_err().code, 422);

    let mut map = world.create("configmaps", config_map("c", json!({}))).await.unwrap();
    map["metadata"]["managedFields"][0]["fieldsV1"] = json!({format!("v:{text}"): {}});
    map["data"]["k"] = json!("changed");
    assert!(!world.update("configmaps", map).await.unwrap().to_string().contains("[[["));
}

#[tokio::test]
async fn autoscaler_annotations_are_checked_against_the_stored_schema() {
    let world = world().await;
    let stored_spec = async |field: &str, text: &str| {
        world.create(AUTOSCALERS, autoscaler(field, text)).await.unwrap();
        let v2 = Target::new(GroupVersionResource::new("autoscaling", "v2", AUTOSCALERS), "d", "a");
        let stored = world.read(&v2).await.unwrap();
        world.delete(AUTOSCALERS, "a", Value::Null).await.unwrap();
        stored["spec"].clone()
    };
    let valid = stored_spec("behavior", r#"{"scaleDown":{"stabilizationWindowSeconds":60},"x":1}"#).await;
    assert_eq!(valid["behavior"]["scaleDown"]["stabilizationWindowSeconds"], 60);
    assert_eq!(valid["behavior"].get("x"), None);
    let default = stored_spec("behavior", "not JSON").await;
    for (field, text) in [
        ("behavior", r#"{"scaleDown":{"stabilizationWindowSeconds":"x"}}"#),
        ("behavior", r#"{"x":{"a":1,"$serde_json::private::RawValue":"1"}}"#),
        ("behavior", format!(r#"{{"x":{}}}"#, in_lists(126, "")).as_str()),
        ("metrics", r#"[{"type":"Resource","resource":{"name":1}}]"#),
        ("metrics", overflowing().as_str()),
    ] {
        assert_eq!(stored_spec(field, text).await, default, "{text:.80}");
    }
}

#[tokio::test]
async fn a_stored_object_that_exceeds_the_limits_can_be_read_and_deleted_after_a_restart() {
    const KEY: &str = "/registry/autoscaling/horizontalpodautoscalers/d/a";
    let world = world().await;
    let stored = async || world.kv.range(Range::new(KeyRange::Key(KEY.into()))).await.unwrap().kvs;
    for text in [overflowing(), in_lists(126, "")] {
        world.create(AUTOSCALERS, autoscaler("behavior", r#"{"scaleUp":{}}"#)).await.unwrap();
        let good = String::from_utf8(stored().await[0].value.to_vec()).unwrap();
        let bad = good.replace(r#""behavior":{"#, &format!(r#""behavior":{{"a":{text},"#));
        assert_ne!(bad, good);
        world.kv.txn(Txn { success: vec![Op::put(KEY, bad)], ..Txn::default() }).await.unwrap();

        let restarted = World::start(world.kv.clone(), Options::default(), Encryption::default()).await;
        restarted.registry.ready().await.unwrap();
        assert_eq!(restarted.get(AUTOSCALERS, "a").await.unwrap()["spec"]["maxReplicas"], 2);
        restarted.delete(AUTOSCALERS, "a", Value::Null).await.unwrap();
        assert!(stored().await.is_empty());
    }
}
