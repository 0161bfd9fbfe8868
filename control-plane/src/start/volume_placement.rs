//! Connects the volume controller to the scheduler, whose crates do not depend on each other.

use async_trait::async_trait;
use client::{Informers, Permissions};
use k8s_openapi::api::core::v1::Pod;
use scheduler::{Profile, Relocation};

/// Chooses the nodes for volumes with the scheduler's built-in plugins.
#[derive(Debug, Default)]
pub struct VolumePlacement {
    pub(crate) profiles: Vec<Profile>,
}

#[async_trait]
impl volume_backups::Placement for VolumePlacement {
    fn permissions(&self) -> Permissions {
        Relocation::permissions()
    }

    async fn rank(
        &self,
        informers: &Informers,
        pods: &[Pod],
        arriving: &[(String, Vec<Pod>)],
        nodes: &[String],
    ) -> Vec<(String, Option<String>)> {
        let mut relocation = Relocation::read(informers, self.profiles.clone()).await;
        for (node, pods) in arriving {
            relocation.assume(pods, node);
        }
        relocation.rank(pods, nodes)
    }
}
