//! An operator with a custom resource: each Greeting gets a ConfigMap, which is recreated if it is deleted.
//!
//! Run it with `cargo run --release -p kontiki --example operator`.

use std::{sync::Arc, time::Duration};

use kontiki::{
    Client, Context, ControlPlane, Permissions, Plugin, PluginError, async_trait,
    client::{Error, driver::After, refs},
    k8s_openapi::api::core::v1::ConfigMap,
};
use kube::{CustomResource, CustomResourceExt as _, api::ObjectMeta};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

// ANCHOR: kind
#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Greeting", namespaced)]
struct GreetingSpec {
    /// Name of the person to greet.
    name: String,
}
// ANCHOR_END: kind

// ANCHOR: plugin
struct Greeter;

#[async_trait]
impl Plugin for Greeter {
    fn name(&self) -> &str {
        "greeter"
    }

    fn permissions(&self) -> Permissions {
        Permissions::new().read::<Greeting>().read::<ConfigMap>().write::<ConfigMap>()
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        context
            .controller("greeter")
            .reconciles(&context.informers.get::<Greeting>())
            .owns(&context.informers.get::<ConfigMap>())
            .run_fn(reconcile);
        Ok(())
    }
}
// ANCHOR_END: plugin

// ANCHOR: reconcile
async fn reconcile(greeting: Arc<Greeting>, context: Context) -> Result<After, Error> {
    let data = Some([("text".to_owned(), format!("Hello, {}!", greeting.spec.name))].into());
    match context.informers.get::<ConfigMap>().owned_by(refs::uid(&*greeting)).first() {
        None => {
            let metadata = ObjectMeta {
                name: greeting.metadata.name.clone(),
                namespace: greeting.metadata.namespace.clone(),
                owner_references: Some(vec![refs::controller_reference(&*greeting)]),
                ..ObjectMeta::default()
            };
            context.client.create(&ConfigMap { metadata, data, ..ConfigMap::default() }).await?;
        }
        Some(map) if map.data != data => {
            context.client.update(&ConfigMap { data, ..ConfigMap::clone(map) }).await?;
        }
        Some(_) => {}
    }
    Ok(After::Change)
}
// ANCHOR_END: reconcile

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // ANCHOR: start
    let builder = ControlPlane::builder().in_memory().generic();
    let server = builder.crd(Greeting::crd()).plugin(Greeter).start().await?;
    // ANCHOR_END: start

    let client = server.client();
    let mut greeting = Greeting::new("hello", GreetingSpec { name: "Ann".into() });
    greeting.metadata.namespace = Some("default".into());
    let mut greeting = client.create(&greeting).await?;
    wait_for(&client, Some("Hello, Ann!")).await?;

    greeting.spec.name = "Bob".into();
    client.update(&greeting).await?;
    wait_for(&client, Some("Hello, Bob!")).await?;

    client.namespaced::<ConfigMap>("default").delete("hello").await?;
    wait_for(&client, Some("Hello, Bob!")).await?;

    client.namespaced::<Greeting>("default").delete("hello").await?;
    wait_for(&client, None).await?;
    println!("the ConfigMap was deleted with its Greeting");
    Ok(server.stop().await?)
}

/// Waits until the ConfigMap contains `text`, or until it is deleted if `text` is `None`.
async fn wait_for(client: &Client, text: Option<&str>) -> anyhow::Result<()> {
    for _ in 0..3000 {
        let map = client.namespaced::<ConfigMap>("default").get_opt("hello").await?;
        if map.and_then(|map| map.data?.remove("text")).as_deref() == text {
            println!("the ConfigMap says {text:?}");
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    anyhow::bail!("timed out waiting for {text:?}")
}
