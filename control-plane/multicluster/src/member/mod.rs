//! The membership tasks of every member: renewing its Lease and mirroring the hub's member list.

mod credential;
mod follow;
mod lease;
mod leave;
mod mirror;

use std::sync::Arc;

use async_trait::async_trait;
use client::{Client, Context, Permissions, PluginError};
use serde_json::json;

pub(crate) use self::leave::Leave;
use crate::{
    ClusterProfile, ClusterProperty, HubResource, Member, Part, Server, manifests,
    membership::{self, Membership},
    names::NAMESPACE,
    profile::{API_SERVER, CLUSTER_NAME, CONSOLE, SET_NAME, VERSION},
};

/// Manifests for the namespace and kinds that all cluster set features require.
pub(crate) const MANIFESTS: &str = include_str!("manifests.yaml");

/// Runs the membership tasks through the same `Part` interface as the cluster set features.
pub(crate) struct Presence {
    pub(crate) membership: Membership,
    pub(crate) server: Arc<dyn Server>,
}

#[async_trait]
impl Part for Presence {
    fn name(&self) -> &'static str {
        "membership"
    }

    fn permissions(&self) -> Permissions {
        permissions()
    }

    fn hub_resources(&self) -> Vec<HubResource> {
        Vec::new()
    }

    async fn run_member(&self, context: Context, member: Member) -> Result<(), PluginError> {
        let claims = json!({
            API_SERVER: self.server.api_url(),
            CONSOLE: self.server.console_url(),
            VERSION: api::KubernetesVersion::NEWEST.to_string(),
        });
        let property = |name: &str, value: &str| json!({"apiVersion": "about.k8s.io/v1beta1", "kind": "ClusterProperty", "metadata": {"name": name}, "spec": {"value": value}});
        let properties = [property(CLUSTER_NAME, &member.name), property(SET_NAME, &self.membership.set)];
        manifests::apply(&context.client, &properties).await?;
        lease::start(&context, member.clone(), claims);
        if !member.is_hub {
            follow::start(&context, &member, self.server.clone());
            credential::start(&context, member.clone());
            mirror::start(&context, &member);
        }
        Ok(())
    }

    async fn leave(&self, client: &Client) -> Result<(), PluginError> {
        for profile in client.namespaced::<ClusterProfile>(NAMESPACE).list().await? {
            crate::delete::<ClusterProfile>(client, NAMESPACE, client::refs::name(&profile)).await?;
        }
        for name in [CLUSTER_NAME, SET_NAME] {
            crate::delete::<ClusterProperty>(client, "", name).await?;
        }
        Ok(())
    }
}

fn permissions() -> Permissions {
    let profiles =
        Permissions::new().read::<ClusterProfile>().write::<ClusterProfile>().status::<ClusterProfile>();
    let secret =
        Permissions::new().allow_named(&["get", "update", "delete"], "", &["secrets"], &[membership::NAME]);
    Permissions::new()
        .write::<ClusterProperty>()
        .in_namespace(NAMESPACE, profiles)
        .in_namespace(membership::NAMESPACE, secret)
}
