//! Batching and caching of conversion webhook calls.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use registry::{
    EventKind, ListOptions, WatchOptions,
    outbound::{CallError, Webhooks},
};
use serde_json::{Value, json};

use crate::{
    custom::{boat, boats, definition},
    support::{World, event, world},
};

/// A conversion webhook that sets `apiVersion` and records the size of each batch.
#[derive(Default)]
struct Converter(Mutex<Vec<usize>>);

#[async_trait]
impl Webhooks for Converter {
    async fn call(&self, _: &Value, body: Bytes, _: Duration) -> Result<Bytes, CallError> {
        let mut review: Value = serde_json::from_slice(&body).unwrap();
        let request = review["request"].take();
        let mut objects = request["objects"].as_array().unwrap().clone();
        objects.iter_mut().for_each(|object| object["apiVersion"] = request["desiredAPIVersion"].clone());
        self.0.lock().unwrap().push(objects.len());
        // Give concurrent requests for the same object time to arrive.
        tokio::time::sleep(Duration::from_millis(20)).await;
        review["response"] =
            json!({"uid": request["uid"], "convertedObjects": objects, "result": {"status": "Success"}});
        Ok(review.to_string().into())
    }
}

impl Converter {
    /// Returns and clears the recorded batch sizes.
    fn calls(&self) -> Vec<usize> {
        std::mem::take(&mut *self.0.lock().unwrap())
    }
}

async fn fleet() -> (World, Arc<Converter>) {
    let (world, converter) = (world().await, Arc::new(Converter::default()));
    world.registry.set_webhooks(converter.clone());
    let mut defined = definition();
    defined["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": {
        "clientConfig": {"url": "https://x.io/convert"}, "conversionReviewVersions": ["v1"]}});
    world.define_as(defined).await;
    (world, converter)
}

async fn sail(world: &World, name: &str) {
    world.create_at(&boats("v1", ""), boat(name, json!({"sail": "gaff"}))).await.unwrap();
}

#[tokio::test]
async fn a_list_is_converted_with_one_call_and_then_remembered() {
    let (world, converter) = fleet().await;
    for name in ["a", "b", "c"] {
        sail(&world, name).await;
    }
    assert_eq!(converter.calls(), [0; 0]);
    let old = boats("v1beta1", "").scope;
    for calls in [&[3][..], &[]] {
        let listed = world.registry.list(&old, &ListOptions::default()).await.unwrap();
        assert!(
            listed
                .items
                .iter()
                .all(|boat| boat.json.bytes().starts_with(b"{\"apiVersion\":\"example.com/v1beta1\""))
        );
        assert_eq!((listed.items.len(), converter.calls()), (3, calls.to_vec()));
    }
    // Only a get without a resource version must show the webhook's current behavior.
    for (version, calls) in [("0", &[][..]), ("", &[1])] {
        world.registry.get(&boats("v1beta1", "a"), version).await.unwrap();
        assert_eq!(converter.calls(), calls);
    }
    sail(&world, "d").await;
    world.registry.list(&old, &ListOptions::default()).await.unwrap();
    assert_eq!(converter.calls(), [1]);
}

#[tokio::test]
async fn a_change_is_converted_once_for_all_watchers() {
    let (world, converter) = fleet().await;
    let old = boats("v1beta1", "").scope;
    let (mut one, mut two) = (
        world.registry.watch(&old, &WatchOptions::default()).await.unwrap(),
        world.registry.watch(&old, &WatchOptions::default()).await.unwrap(),
    );
    sail(&world, "a").await;
    let (one, two) = tokio::join!(event(&mut one), event(&mut two));
    assert_eq!((one.kind, two.kind), (EventKind::Added, EventKind::Added));
    assert_eq!(one.object.unwrap().json.bytes(), two.object.unwrap().json.bytes());
    assert_eq!(converter.calls(), [1]);
}
