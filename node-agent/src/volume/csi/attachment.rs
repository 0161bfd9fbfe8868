//! Waits for the control plane to attach a volume. The node first reports the volume as in use, so that it is
//! not detached concurrently.

use std::collections::HashMap;

use client::{attachments, error::chain};
use k8s_openapi::api::{core::v1::Node, storage::v1::VolumeAttachment};
use tracing::warn;

use super::{record::Record, registration, volume::Volume};
use crate::{limits, shared::Shared};

/// The publish context that the driver returned when it attached the volume.
pub type Context = HashMap<String, String>;

/// The reason a volume is not considered attached.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("volume {0} has not yet been added to the list of VolumesInUse in the node's volume status")]
    NotInUse(String),
    #[error("volume not attached according to node status")]
    NotAnnounced,
    #[error("volume {0} has GET error for volume attachment {1}")]
    Fetch(String, String, #[source] client::Error),
    #[error("volume attachment is being deleted")]
    Deleting,
    #[error("volume {0} is not attached for volume attachment {1}")]
    Pending(String, String),
    /// The `attachError` in the status of the VolumeAttachment.
    #[error("{0}")]
    Attacher(String),
    #[error(transparent)]
    Api(#[from] client::Error),
}

/// Waits for a volume to be attached. The volume's metadata record must already be on disk.
pub async fn wait(shared: &Shared, volume: &Volume) -> Result<Context, Error> {
    let name = attachments::volume_name(&volume.driver, &volume.handle);
    let mut last = Error::NotInUse(name.clone());
    let attached = async {
        let mut reported = shared.csi.reported.subscribe();
        shared.csi.changed.notify_one();
        // Waiting cannot fail, because the channel's sender lives as long as the agent.
        drop(reported.wait_for(|volumes| volumes.contains(&name)).await);
        let mut backoff = retry::RECONNECT.backoff();
        loop {
            // A driver's CSIDriver may be created or replaced after its first pod.
            if !attachments::requires_attach(shared.csi.objects.by_name(&volume.driver).as_deref()) {
                return Context::new();
            }
            match check_attached(shared, volume).await {
                Ok(context) => return context,
                Err(why) => last = why,
            }
            backoff.wait().await;
        }
    };
    let found = tokio::time::timeout(limits::ATTACH_WAIT, attached).await;
    found.map_err(|_| last)
}

/// Checks that a volume is attached and returns its publish context.
pub async fn check_attached(shared: &Shared, volume: &Volume) -> Result<Context, Error> {
    let name = attachments::volume_name(&volume.driver, &volume.handle);
    let node = &shared.options.node_name;
    let object: Node = shared.client.all().get(node).await?;
    // Require the volume to be listed in the Node's `volumesAttached`. This avoids a race with detaching: the
    // control plane first removes a volume from that list, and cancels the detach if the node has reported
    // the volume as in use by then.
    if !attachments::is_announced(&object, &name) {
        return Err(Error::NotAnnounced);
    }
    let id = attachments::attachment_name(&volume.driver, &volume.handle, node);
    let found = shared.client.all::<VolumeAttachment>().get(&id).await;
    let found = found.map_err(|e| Error::Fetch(volume.handle.clone(), id.clone(), e))?;
    if found.metadata.deletion_timestamp.is_some() {
        return Err(Error::Deleting);
    }
    let status = found.status.unwrap_or_default();
    if status.attached {
        return Ok(status.attachment_metadata.into_iter().flatten().collect());
    }
    let failed = status.attach_error.and_then(|error| error.message);
    Err(failed.map_or_else(|| Error::Pending(volume.handle.clone(), id), Error::Attacher))
}

/// Returns a pod's volumes that cannot be attached because the node has reached its attachment limit. Also
/// refreshes the drivers' limits in the CSINode, so that the scheduler stops assigning more volumes to this
/// node.
///
/// Considers only drivers with a mutable volume limit (`nodeAllocatableUpdatePeriodSeconds`). With a fixed
/// limit, failing the pod would not help, because its replacement would be scheduled to the same node.
pub async fn over_limit(shared: &Shared, uid: &str) -> Vec<String> {
    let records = shared.csi.records().await.unwrap_or_default();
    let mut volumes = Vec::new();
    for (_, Record { name, driver, attachment, is_asked, .. }) in
        records.into_iter().filter(|(pod, _)| pod == uid)
    {
        if attachment.is_empty() || is_asked || registration::limit_period(shared, &driver).is_none() {
            continue;
        }
        let found = shared.client.all::<VolumeAttachment>().get(&attachment).await.ok();
        let code =
            found.and_then(|found| found.status.filter(|status| !status.attached)?.attach_error?.error_code);
        if code == Some(tonic::Code::ResourceExhausted as i32) {
            if let Err(error) = registration::refresh_limit(shared, &driver).await {
                warn!(driver, error = chain(&error), "the volume limit of a CSI driver may be out of date");
            }
            volumes.push(name);
        }
    }
    volumes
}
