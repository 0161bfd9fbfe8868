//! The plugin that removes this cluster from a cluster set. It runs instead of the other plugins, under the
//! same leader election, so their writes are fenced off before it starts.

use std::sync::Arc;

use async_trait::async_trait;
use client::{Context, Leadership, Permissions, Plugin, PluginError};
use k8s_openapi::api::core::v1::Secret;

use crate::{Part, membership, names::ELECTION};

/// The plugin that runs the cleanup of these cluster set features, in order.
pub(crate) struct Leave(pub(crate) Vec<Arc<dyn Part>>);

#[async_trait]
impl Plugin for Leave {
    fn name(&self) -> &str {
        "clusterset-leave"
    }

    fn permissions(&self) -> Permissions {
        self.0.iter().fold(Permissions::new(), |all, part| all.and(part.permissions()))
    }

    fn leadership(&self) -> Leadership {
        Leadership::Group(ELECTION.to_owned())
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        for part in &self.0 {
            part.leave(&context.client).await?;
        }
        crate::delete::<Secret>(&context.client, membership::NAMESPACE, membership::NAME).await?;
        tracing::info!("this cluster has left the cluster set");
        Ok(())
    }
}
