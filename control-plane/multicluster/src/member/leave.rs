//! Ends a membership. It takes the place of all other plugins in their election, so their writes are fenced off before it begins.

use std::sync::Arc;

use async_trait::async_trait;
use client::{Context, Leadership, Plugin, PluginError, Rights};
use k8s_openapi::api::core::v1::Secret;

use crate::{Part, membership, names::ELECTION};

/// Lets these parts clean up, in order.
pub(crate) struct Leave(pub(crate) Vec<Arc<dyn Part>>);

#[async_trait]
impl Plugin for Leave {
    fn name(&self) -> &str {
        "clusterset-leave"
    }

    fn rights(&self) -> Rights {
        self.0.iter().fold(Rights::new(), |all, part| all.and(part.rights()))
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
