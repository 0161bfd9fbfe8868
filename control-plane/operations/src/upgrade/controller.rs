//! The leader-elected plugin that advances an upgrade. All state is in the Upgrade object, so any server can
//! take over.

use std::time::Duration;

use apiserver::membership::Membership;
use async_trait::async_trait;
use client::{Context, Permissions, Plugin, PluginError};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tracing::{debug, info};

use super::{
    Cluster, Progress, Upgrade,
    object::{GROUP, NAME, RESOURCE},
    plan,
};

/// Poll interval for the Upgrade object.
const POLL: Duration = Duration::from_secs(1);

/// The upgrade controller plugin.
pub struct Controller {
    /// Lists the servers.
    pub members: Box<dyn Membership>,
}

#[async_trait]
impl Plugin for Controller {
    fn name(&self) -> &str {
        "upgrade"
    }

    fn permissions(&self) -> Permissions {
        let cluster_info = Permissions::new().allow_named(&["get"], "", &["configmaps"], &["cluster-info"]);
        Permissions::new()
            .allow_named(&["get", "patch"], GROUP, &[RESOURCE], &[NAME])
            .allow(&["list"], "", &["nodes"])
            .allow(&["list"], "coordination.k8s.io", &["leases"])
            .in_namespace("kube-public", cluster_info)
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        let mut turn = None;
        while let Some(stepped) = context.shutdown.run_until_cancelled(self.step(&context, &mut turn)).await {
            if let Err(why) = stepped {
                debug!(error = client::error::chain(&*why), "upgrade step failed; retrying");
            }
            context.shutdown.run_until_cancelled(sleep(POLL)).await;
        }
        Ok(())
    }
}

/// An upgrade's [`plan::position`] and when this leader first observed it. No clocks are compared: a new
/// leader restarts the timer.
type Turn = Option<(Value, Instant)>;

impl Controller {
    async fn step(&self, context: &Context, turn: &mut Turn) -> Result<(), PluginError> {
        let client = &context.client;
        let Some(upgrade) = Upgrade::find(client).await? else { return Ok(()) };
        if plan::is_at_rest(&upgrade) {
            return Ok(());
        }
        let seen = plan::position(&upgrade);
        turn.take_if(|(before, _)| *before != seen);
        let waited = turn.get_or_insert_with(|| (seen, Instant::now())).1.elapsed();
        let members = api::json::from_value(self.members.list().await?)?;
        let status = plan::next(&upgrade, &Cluster::observe(client, &members).await?, waited);
        if status == upgrade.status {
            return Ok(());
        }
        let Progress { phase, message, reason, switched, .. } = status;
        let fields = json!({"phase": phase, "message": message, "reason": reason, "switched": switched});
        client.merge_if_unchanged(&upgrade, json!({"status": fields})).await?;
        info!(?phase, step = message, reason, "upgrade");
        Ok(())
    }
}
