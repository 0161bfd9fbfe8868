//! An admission plugin: it records who created a ConfigMap, and refuses to delete one that is protected.
//!
//! Run it with `cargo run --release -p kontiki --example admission_plugin`.

use kontiki::{
    AdmissionPlugin, ControlPlane, Status,
    admission::{Operation, Request},
    async_trait,
    k8s_openapi::api::core::v1::ConfigMap,
    serde_json::{self, Value, json},
};

// ANCHOR: plugin
struct Steward;

#[async_trait]
impl AdmissionPlugin for Steward {
    fn name(&self) -> &str {
        "Steward"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.is_for("", "configmaps")
    }

    async fn mutate(&self, request: &Request<'_>, object: &mut Value) -> Result<(), Status> {
        if request.operation() == Operation::Create {
            object["metadata"]["annotations"]["example.com/creator"] = json!(request.user().user);
        }
        Ok(())
    }

    async fn validate(&self, request: &Request<'_>, _object: &Value) -> Result<(), Status> {
        let is_protected = |old: &Value| old["metadata"]["labels"]["protected"] == "true";
        if request.operation() == Operation::Delete && request.old_object().is_some_and(is_protected) {
            return Err(request.forbid("remove the label protected first"));
        }
        Ok(())
    }
}
// ANCHOR_END: plugin

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // ANCHOR: start
    let server = ControlPlane::builder().in_memory().generic().admission(Steward).start().await?;
    // ANCHOR_END: start

    let client = server.client();
    let metadata = json!({"namespace": "default", "name": "settings", "labels": {"protected": "true"}});
    let map: ConfigMap = serde_json::from_value(json!({"metadata": metadata}))?;
    let annotations = client.create(&map).await?.metadata.annotations.unwrap_or_default();
    println!("created by {}", annotations["example.com/creator"]);

    let maps = client.namespaced::<ConfigMap>("default");
    let deleted = maps.delete("settings").await;
    let Err(refusal) = deleted else { anyhow::bail!("the protected ConfigMap was deleted") };
    println!("refused: {:#}", anyhow::Error::new(refusal));

    maps.merge("settings", &json!({"metadata": {"labels": null}})).await?;
    maps.delete("settings").await?;
    Ok(server.stop().await?)
}
