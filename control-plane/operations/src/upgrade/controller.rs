//! The elected plugin that moves an upgrade on. All that it needs is in the object, so any server can take over.

use std::time::Duration;

use api::{
    GroupVersionResource, Reason,
    objects::{ListOptions, Objects, PatchType, Scope},
};
use apiserver::membership::Membership;
use async_trait::async_trait;
use client::{Context, Plugin, PluginError, Rights};
use controllers::joining::SERVER_LEASE;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tracing::{debug, info};

use super::{
    Cluster, Progress, Upgrade, cluster,
    object::{GROUP, NAME, RESOURCE},
    plan,
};

/// Time between two looks at the object.
const POLL: Duration = Duration::from_secs(1);

/// The plugin.
pub struct Controller {
    /// Lists the servers.
    pub members: Box<dyn Membership>,
}

#[async_trait]
impl Plugin for Controller {
    fn name(&self) -> &str {
        "upgrade"
    }

    fn rights(&self) -> Rights {
        let cluster_info = Rights::new().allow_named(&["get"], "", &["configmaps"], &["cluster-info"]);
        Rights::new()
            .allow_named(&["get", "patch"], GROUP, &[RESOURCE], &[NAME])
            .allow(&["list"], "", &["nodes"])
            .allow(&["list"], "coordination.k8s.io", &["leases"])
            .in_namespace("kube-public", cluster_info)
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        let mut turn = None;
        while let Some(stepped) = context.shutdown.run_until_cancelled(self.step(&context, &mut turn)).await {
            if let Err(why) = stepped {
                debug!(%why, "the upgrade's next step is tried again");
            }
            context.shutdown.run_until_cancelled(sleep(POLL)).await;
        }
        Ok(())
    }
}

/// An upgrade's id, phase and switched machines, and since when this leader has seen them. No clocks are compared: a new leader
/// waits anew.
type Turn = Option<(Value, Instant)>;

impl Controller {
    async fn step(&self, context: &Context, turn: &mut Turn) -> Result<(), PluginError> {
        let objects = &**context.client.objects();
        let upgrade: Upgrade = match objects.get(&Upgrade::location()).await {
            Err(status) if status.is(Reason::NotFound) => return Ok(()),
            read => serde_json::from_slice(&read?)?,
        };
        if plan::is_at_rest(&upgrade) {
            return Ok(());
        }
        let seen = json!([upgrade.spec.id, upgrade.status.phase, upgrade.status.switched]);
        turn.take_if(|(before, _)| *before != seen);
        let waited = turn.get_or_insert_with(|| (seen, Instant::now())).1.elapsed();
        let status = plan::next(&upgrade, &self.observe(objects).await?, waited);
        if status == upgrade.status {
            return Ok(());
        }
        let Progress { phase, message, reason, switched, .. } = status;
        let fields = json!({"phase": phase, "message": message, "reason": reason, "switched": switched});
        let patch = upgrade.patch("status", &fields).to_string();
        objects
            .patch(&Upgrade::location(), PatchType::Merge, patch.into(), context.client.write_options())
            .await?;
        info!(?phase, step = message, reason, "upgrade");
        Ok(())
    }

    async fn observe(&self, objects: &dyn Objects) -> Result<Cluster, PluginError> {
        let members = serde_json::from_value(self.members.list().await?)?;
        let leases = GroupVersionResource::new("coordination.k8s.io", "v1", "leases");
        let leases = list(objects, leases, "kube-system", format!("{SERVER_LEASE}=true")).await?;
        let nodes = list(objects, GroupVersionResource::new("", "v1", "nodes"), "", String::new()).await?;
        let cluster_info = serde_json::from_slice(&objects.get(&cluster::cluster_info()).await?)?;
        Ok(Cluster::new(&members, &leases, &cluster_info, &nodes))
    }
}

async fn list(
    objects: &dyn Objects,
    resource: GroupVersionResource,
    namespace: &str,
    label_selector: String,
) -> Result<Vec<Value>, PluginError> {
    let scope = Scope { resource, namespace: namespace.to_owned() };
    let (mut options, mut all) = (ListOptions { label_selector, ..ListOptions::default() }, Vec::new());
    loop {
        let page = objects.list(&scope, &options).await?;
        for item in &page.items {
            all.push(serde_json::from_slice(item)?);
        }
        if page.continue_token.is_empty() {
            return Ok(all);
        }
        options.continue_token = page.continue_token;
    }
}
