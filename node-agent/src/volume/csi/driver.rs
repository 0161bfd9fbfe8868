//! The gRPC client of a CSI node plugin. Every call has a timeout.

use std::path::Path;

use proto::csi::{self as v1, node_client::NodeClient, node_service_capability as capability};
use tonic::{Code, Response, Status, transport::Channel};

use crate::{cri, limits, sys::socket};

/// A failed CSI call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The driver's error message.
    pub message: String,
    /// Whether the operation has definitely stopped. Otherwise it may still complete.
    pub is_final: bool,
    /// Whether the failure is permanent, so that retrying the same request cannot succeed.
    pub is_infeasible: bool,
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let goes_on = [
            Code::Cancelled,
            Code::DeadlineExceeded,
            Code::Unavailable,
            Code::ResourceExhausted,
            Code::Aborted,
        ];
        let is_infeasible =
            matches!(status.code(), Code::InvalidArgument | Code::OutOfRange | Code::NotFound);
        Self {
            is_final: !goes_on.contains(&status.code()),
            is_infeasible,
            message: cri::Error::from(status).message,
        }
    }
}

/// A driver's node capabilities.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// Volumes are staged once per node before they are published.
    pub stage: bool,
    /// The driver reports volume usage.
    pub stats: bool,
    /// The driver expands filesystems on the node.
    pub expand: bool,
    /// The driver distinguishes single-writer from multi-writer access on a node.
    pub multi_writer: bool,
    /// The driver applies `fsGroup` itself.
    pub mount_group: bool,
}

impl Capabilities {
    fn of(response: &v1::NodeGetCapabilitiesResponse) -> Self {
        use capability::{Type, rpc::Type as Rpc};
        let has = |wanted: Rpc| {
            response.capabilities.iter().any(|each| match &each.r#type {
                Some(Type::Rpc(rpc)) => rpc.r#type == wanted as i32,
                None => false,
            })
        };
        Self {
            stage: has(Rpc::StageUnstageVolume),
            stats: has(Rpc::GetVolumeStats),
            expand: has(Rpc::ExpandVolume),
            multi_writer: has(Rpc::SingleNodeMultiWriter),
            mount_group: has(Rpc::VolumeMountGroup),
        }
    }
}

/// A CSI driver client. Connects lazily and reconnects automatically. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Driver {
    node: NodeClient<Channel>,
}

impl Driver {
    /// Creates a client for the driver at `socket`.
    pub fn new(socket: &Path) -> Self {
        Self { node: NodeClient::new(socket::channel(socket)) }
    }

    /// Returns the driver's node ID and volume limit.
    pub async fn info(&self) -> Result<v1::NodeGetInfoResponse, Error> {
        call(self.node.clone().node_get_info(v1::NodeGetInfoRequest {})).await
    }

    /// Returns the driver's node capabilities.
    pub async fn capabilities(&self) -> Result<Capabilities, Error> {
        let request = v1::NodeGetCapabilitiesRequest {};
        Ok(Capabilities::of(&call(self.node.clone().node_get_capabilities(request)).await?))
    }

    /// Stages a volume on the node.
    pub async fn stage(&self, request: v1::NodeStageVolumeRequest) -> Result<(), Error> {
        call(self.node.clone().node_stage_volume(request)).await.map(|_| ())
    }

    /// Undoes [`stage`](Self::stage).
    pub async fn unstage(&self, volume_id: &str, staging_target_path: String) -> Result<(), Error> {
        let request = v1::NodeUnstageVolumeRequest { volume_id: volume_id.to_owned(), staging_target_path };
        call(self.node.clone().node_unstage_volume(request)).await.map(|_| ())
    }

    /// Publishes a volume for a pod.
    pub async fn publish(&self, request: v1::NodePublishVolumeRequest) -> Result<(), Error> {
        call(self.node.clone().node_publish_volume(request)).await.map(|_| ())
    }

    /// Undoes [`publish`](Self::publish).
    pub async fn unpublish(&self, volume_id: &str, target_path: String) -> Result<(), Error> {
        let request = v1::NodeUnpublishVolumeRequest { volume_id: volume_id.to_owned(), target_path };
        call(self.node.clone().node_unpublish_volume(request)).await.map(|_| ())
    }

    /// Expands a volume's filesystem and returns the new capacity in bytes.
    pub async fn expand(&self, request: v1::NodeExpandVolumeRequest) -> Result<i64, Error> {
        Ok(call(self.node.clone().node_expand_volume(request)).await?.capacity_bytes)
    }

    /// Returns a volume's usage.
    pub async fn stats(&self, request: v1::NodeGetVolumeStatsRequest) -> Result<Vec<v1::VolumeUsage>, Error> {
        Ok(call(self.node.clone().node_get_volume_stats(request)).await?.usage)
    }
}

/// Awaits a call with upstream's CSI timeout.
async fn call<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Error> {
    Ok(socket::within(limits::CSI_TIMEOUT, call).await?)
}
