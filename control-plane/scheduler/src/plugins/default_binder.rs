//! DefaultBinder: creates the Bindings of many pods in one call.

use std::sync::{Arc, LazyLock};

use api::{
    Status,
    objects::{Target, Write},
};
use async_trait::async_trait;
use bytes::Bytes;
use client::Client;
use k8s_openapi::api::core::v1::Pod as KubePod;
use serde_json::json;

use crate::framework::{Binder, Binding};

/// The shared default binder. Only pods with the same binder instance are bound in one batch.
pub(super) static BINDER: LazyLock<Arc<dyn Binder>> = LazyLock::new(|| Arc::new(DefaultBinder));

struct DefaultBinder;

#[async_trait]
impl Binder for DefaultBinder {
    async fn bind(&self, client: &Client, bindings: &[Binding<'_>]) -> Vec<Result<(), Status>> {
        let writes = bindings.iter().map(write).collect();
        match client.objects().batch(writes, client.write_options()).await {
            Ok(outcomes) => outcomes.into_iter().map(|outcome| outcome.map(drop)).collect(),
            Err(status) => vec![Err(status); bindings.len()],
        }
    }
}

fn write(Binding { pod, node, .. }: &Binding<'_>) -> Write {
    let body = json!({
        "apiVersion": "v1", "kind": "Binding",
        "metadata": {"namespace": pod.namespace, "name": pod.name, "uid": pod.uid},
        "target": {"apiVersion": "v1", "kind": "Node", "name": node},
    });
    let pods = client::typed::resource_of::<KubePod>();
    let target = Target::new(pods, &pod.namespace, &pod.name).subresource("binding");
    Write::Create(target, Bytes::from(body.to_string()))
}
