//! The guard of a write, which checks each attempt.

use std::sync::Arc;

use api::Status;
use async_trait::async_trait;
use registry::{Options, WriteOptions, encryption::Encryption, outbound::WriteGuard};
use serde_json::{Value, json};

use crate::support::{World, at, world};

/// Allows only writes that keep the data. Meanwhile, another server changes the data.
struct Unchanged(World);

#[async_trait]
impl WriteGuard for Unchanged {
    async fn check(&self, old: Option<&Value>, new: &Value) -> Result<(), Status> {
        if old.is_none_or(|old| old["data"] != new["data"]) {
            return Err(Status::bad_request("changed"));
        }
        self.0.merge(&at("configmaps", "c"), json!({"data": {"access": "revoked"}})).await.map(drop)
    }
}

#[tokio::test]
async fn an_unconditional_update_is_checked_again_after_it_loses_a_race() {
    let world = world().await;
    let mut object = json!({"metadata": {"name": "c"}, "data": {"access": "granted"}});
    world.create("configmaps", object.clone()).await.unwrap();
    let other = World::start(world.kv.clone(), Options::default(), Encryption::default()).await;
    other.registry.ready().await.unwrap();
    let options = WriteOptions { guard: Some(Arc::new(Unchanged(other))), ..World::strict() };
    object["metadata"] = json!({"name": "c", "resourceVersion": "0", "annotations": {"a": "b"}});
    let written = world.registry.update(&world.caller, &at("configmaps", "c"), object, &options).await;
    assert_eq!(written.map(drop).unwrap_err().message, "changed");
    assert_eq!(world.get("configmaps", "c").await.unwrap()["data"]["access"], "revoked");
}
