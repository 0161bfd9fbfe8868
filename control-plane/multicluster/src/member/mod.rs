//! What every member does for its membership: it renews its Lease, and copies what the hub says of the set.

mod follow;
mod leave;
mod mirror;

use std::sync::Arc;

use async_trait::async_trait;
use client::{Client, Context, PluginError, Rights, clock, error::chain};
use k8s_openapi::api::coordination::v1::Lease;
use serde_json::{Value, json};
use tracing::{info, warn};

pub(crate) use self::leave::Leave;
use crate::{
    ClusterProfile, ClusterProperty, HubResource, Member, Part, Server, limits, manifests,
    membership::{self, Membership},
    names::{MEMBER, NAMESPACE},
    profile::{API_SERVER, CLUSTER_NAME, CONSOLE, SET_NAME, VERSION},
};

/// The namespace and the kinds that every part relies on.
pub(crate) const MANIFESTS: &str = include_str!("manifests.yaml");

/// The membership itself, in the shape of a part.
pub(crate) struct Presence {
    pub(crate) membership: Membership,
    pub(crate) server: Arc<dyn Server>,
}

#[async_trait]
impl Part for Presence {
    fn name(&self) -> &'static str {
        "membership"
    }

    fn rights(&self) -> Rights {
        rights()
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
        context.spawn(renew(member.hub.clone(), member.namespace.clone(), claims));
        if !member.is_hub {
            follow::start(&context, &member, self.server.clone());
            mirror::start(&context, &member);
        }
        Ok(())
    }

    async fn leave(&self, client: &Client) -> Result<(), PluginError> {
        for profile in client.list::<ClusterProfile>(NAMESPACE, "").await? {
            crate::delete::<ClusterProfile>(client, NAMESPACE, client::refs::name(&profile)).await?;
        }
        for name in [CLUSTER_NAME, SET_NAME] {
            crate::delete::<ClusterProperty>(client, "", name).await?;
        }
        Ok(())
    }
}

fn rights() -> Rights {
    let profiles =
        Rights::new().read::<ClusterProfile>().write::<ClusterProfile>().status::<ClusterProfile>();
    let secret =
        Rights::new().allow_named(&["get", "update", "delete"], "", &["secrets"], &[membership::NAME]);
    Rights::new()
        .write::<ClusterProperty>()
        .in_namespace(NAMESPACE, profiles)
        .in_namespace(membership::NAMESPACE, secret)
}

/// Renews the Lease for ever. The hub looks only at whether the time changes, so clocks may differ.
async fn renew(hub: Client, namespace: String, claims: Value) {
    let mut failures = 0_u32;
    let failures_max = limits::HEALTH_GRACE.as_secs() / limits::RENEW_PERIOD.as_secs();
    loop {
        let next = tokio::time::Instant::now() + limits::RENEW_PERIOD;
        let patch = json!({"metadata": {"annotations": claims}, "spec": {"renewTime": clock::micro_time()}});
        let renewal = hub.merge::<Lease>(&namespace, MEMBER, &patch);
        let failure = match tokio::time::timeout(limits::RENEW_TIMEOUT, renewal).await {
            Ok(renewed) => renewed.err().map(|why| chain(&why)),
            Err(_) => Some("no answer".to_owned()),
        };
        if let Some(why) = failure {
            failures = failures.saturating_add(1);
            if u64::from(failures) == failures_max {
                warn!(
                    why,
                    "cannot renew the Lease at the hub of the cluster set; this cluster goes on as it is"
                );
            }
        } else if u64::from(std::mem::take(&mut failures)) >= failures_max {
            info!("the hub of the cluster set is in reach again");
        }
        tokio::time::sleep_until(next).await;
    }
}
