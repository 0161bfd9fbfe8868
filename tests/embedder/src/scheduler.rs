//! A scheduler plugin that runs alongside the built-in plugins.

use kontiki::{
    k8s_openapi::api::core::v1::{Node, Pod},
    scheduler::{Reason, SchedulerPlugin, View},
};
use kube::ResourceExt as _;

use crate::backup::DISK;

/// Schedules a pod only on the node that has the disk it needs.
pub struct NearData;

impl SchedulerPlugin for NearData {
    fn name(&self) -> &str {
        "NearData"
    }

    fn filter(&self, pod: &Pod, node: &Node, _: &View<'_>) -> Result<(), Reason> {
        match pod.labels().get(DISK) {
            Some(disk) if node.labels().get(DISK) != Some(disk) => {
                Err(Reason::unresolvable("node(s) didn't have the disk"))
            }
            _ => Ok(()),
        }
    }
}
