//! Tests plugin health reporting against the real RBAC authorizer, whose denial messages the client must
//! recognize.

use std::sync::Arc;

use client::driver::After;
use http_body_util::BodyExt as _;
use k8s_openapi::api::{
    core::v1::Secret,
    rbac::v1::{ClusterRole, ClusterRoleBinding},
};
use serde_json::{from_value, json};

use super::{Cluster, wait_for};
use crate::{Client, Context, ControlPlane, Permissions, Plugin, PluginError};

/// Deletes the Secret `default/stale`, but declares no permissions.
struct Cleaner;

#[async_trait::async_trait]
impl Plugin for Cleaner {
    fn name(&self) -> &str {
        "cleaner"
    }

    fn permissions(&self) -> Permissions {
        Permissions::new()
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        context.controller("cleaner").reconciles(&context.informers.get::<Secret>()).run_fn(reconcile);
        Ok(())
    }
}

async fn reconcile(secret: Arc<Secret>, context: Context) -> Result<After, client::Error> {
    if secret.metadata.name.as_deref() == Some("stale") {
        context.client.namespaced::<Secret>("default").delete("stale").await?;
    }
    Ok(After::Change)
}

/// Allows the plugin one verb on Secrets.
async fn grant(admin: &Client, verb: &str) {
    let name = format!("cleaner-{verb}");
    let role = json!({"metadata": {"name": name},
        "rules": [{"verbs": [verb], "apiGroups": [""], "resources": ["secrets"]}]});
    let group = "rbac.authorization.k8s.io";
    let binding = json!({"metadata": {"name": name},
        "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": name},
        "subjects": [{"apiGroup": group, "kind": "User", "name": "system:kontiki:plugin:cleaner"}]});
    admin.create(&from_value::<ClusterRole>(role).unwrap()).await.unwrap();
    admin.create(&from_value::<ClusterRoleBinding>(binding).unwrap()).await.unwrap();
}

async fn wait_for_health(admin: &kube::Client, code: u16, text: &'static str) {
    let matches = move || async move {
        let request = http::Request::get("/healthz/plugins/cleaner").body(kube::client::Body::empty());
        let (head, body) = admin.send(request.unwrap()).await.ok()?.into_parts();
        let body = body.collect().await.ok()?.to_bytes();
        (head.status == code && String::from_utf8_lossy(&body).contains(text)).then_some(())
    };
    wait_for(text, matches).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plugin_names_each_permission_that_rbac_denies_until_it_is_granted() {
    let control_plane = ControlPlane::builder().plugin(Cleaner);
    let cluster = Cluster::builder().control_plane(control_plane).start().await.unwrap();
    let (admin, rest) = (cluster.servers()[0].client(), cluster.client().unwrap());
    let secret = json!({"metadata": {"name": "stale", "namespace": "default"}});
    admin.create(&from_value::<Secret>(secret).unwrap()).await.unwrap();
    for (verb, reason) in [
        ("list", r#"cannot list resource "secrets""#),
        ("watch", r#"cannot watch resource "secrets""#),
        ("delete", r#"cannot delete resource "secrets""#),
    ] {
        wait_for_health(&rest, 500, reason).await;
        grant(&admin, verb).await;
    }
    wait_for_health(&rest, 200, "[+]cleaner ok").await;
    assert!(admin.namespaced::<Secret>("default").get_opt("stale").await.unwrap().is_none());
}
