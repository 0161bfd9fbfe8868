//! One driver, asked over its socket. Every call has an end.

use std::path::Path;

use proto::csi::{self as v1, node_client::NodeClient, node_service_capability as capability};
use tonic::{Code, Response, Status, transport::Channel};

use crate::{cri, limits, sys::socket};

/// A call that failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The driver's words.
    pub message: String,
    /// The driver has given up. Otherwise it may still do what it was asked.
    pub is_final: bool,
    /// The same request can never succeed.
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

/// What a driver can do on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// Volumes are staged once for the node before pods get them.
    pub stage: bool,
    /// It says how full volumes are.
    pub stats: bool,
    /// File systems grow on the node.
    pub expand: bool,
    /// It tells one writing pod from several of a node.
    pub multi_writer: bool,
    /// It gives files to a group itself.
    pub mount_group: bool,
}

impl Capabilities {
    fn of(answer: &v1::NodeGetCapabilitiesResponse) -> Self {
        use capability::{Type, rpc::Type as Rpc};
        let has = |wanted: Rpc| {
            answer.capabilities.iter().any(|each| match &each.r#type {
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

/// A driver. Connects when first used and again whenever the connection breaks; cheap to clone.
#[derive(Clone, Debug)]
pub struct Driver {
    node: NodeClient<Channel>,
}

impl Driver {
    /// The driver behind a socket.
    pub fn new(socket: &Path) -> Self {
        Self { node: NodeClient::new(socket::channel(socket)) }
    }

    /// What the driver calls this node, and how many volumes it takes.
    pub async fn info(&self) -> Result<v1::NodeGetInfoResponse, Error> {
        call(self.node.clone().node_get_info(v1::NodeGetInfoRequest {})).await
    }

    /// What it can do.
    pub async fn capabilities(&self) -> Result<Capabilities, Error> {
        let request = v1::NodeGetCapabilitiesRequest {};
        Ok(Capabilities::of(&call(self.node.clone().node_get_capabilities(request)).await?))
    }

    /// Gets a volume ready for the node.
    pub async fn stage(&self, request: v1::NodeStageVolumeRequest) -> Result<(), Error> {
        call(self.node.clone().node_stage_volume(request)).await.map(|_| ())
    }

    /// Undoes [`stage`](Self::stage).
    pub async fn unstage(&self, volume_id: &str, staging_target_path: String) -> Result<(), Error> {
        let request = v1::NodeUnstageVolumeRequest { volume_id: volume_id.to_owned(), staging_target_path };
        call(self.node.clone().node_unstage_volume(request)).await.map(|_| ())
    }

    /// Gives a volume to a pod.
    pub async fn publish(&self, request: v1::NodePublishVolumeRequest) -> Result<(), Error> {
        call(self.node.clone().node_publish_volume(request)).await.map(|_| ())
    }

    /// Undoes [`publish`](Self::publish).
    pub async fn unpublish(&self, volume_id: &str, target_path: String) -> Result<(), Error> {
        let request = v1::NodeUnpublishVolumeRequest { volume_id: volume_id.to_owned(), target_path };
        call(self.node.clone().node_unpublish_volume(request)).await.map(|_| ())
    }

    /// Lets a file system take the room that its volume got.
    pub async fn expand(&self, request: v1::NodeExpandVolumeRequest) -> Result<i64, Error> {
        Ok(call(self.node.clone().node_expand_volume(request)).await?.capacity_bytes)
    }

    /// How full a volume is.
    pub async fn stats(&self, request: v1::NodeGetVolumeStatsRequest) -> Result<Vec<v1::VolumeUsage>, Error> {
        Ok(call(self.node.clone().node_get_volume_stats(request)).await?.usage)
    }
}

/// Awaits an answer, for as long as upstream does.
async fn call<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Error> {
    Ok(socket::within(limits::CSI_TIMEOUT, call).await?)
}
