//! The gRPC client of a CSI node plugin. Every call has a timeout.

use std::path::Path;

use proto::csi::{self as v1, node_client::NodeClient, node_service_capability as capability};
use tonic::{Code, Request, Response, Status, transport::Channel};

use crate::{
    cri, limits,
    measurements::{CSI_TIME, Measurements},
    sys::socket,
};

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
    /// Whether the volume is in the wrong state for the call, such as in use during an offline expansion.
    pub is_failed_precondition: bool,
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
        // A broken connection has the code `Unknown`, but it is not an answer from the driver.
        let is_answer = std::error::Error::source(&status).is_none();
        Self {
            is_final: is_answer && !goes_on.contains(&status.code()),
            is_failed_precondition: status.code() == Code::FailedPrecondition,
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
    name: String,
    measurements: Measurements,
}

impl Driver {
    /// Creates a client for the driver at `socket`.
    pub fn new(socket: &Path, name: &str, measurements: Measurements) -> Self {
        Self { node: NodeClient::new(socket::channel(socket)), name: name.to_owned(), measurements }
    }

    /// Returns the driver's node ID and volume limit.
    pub async fn info(&self) -> Result<v1::NodeGetInfoResponse, Error> {
        self.call("NodeGetInfo", self.node.clone().node_get_info(timed(v1::NodeGetInfoRequest {}))).await
    }

    /// Returns the driver's node capabilities.
    pub async fn capabilities(&self) -> Result<Capabilities, Error> {
        let request = v1::NodeGetCapabilitiesRequest {};
        Ok(Capabilities::of(
            &self
                .call("NodeGetCapabilities", self.node.clone().node_get_capabilities(timed(request)))
                .await?,
        ))
    }

    /// Stages a volume on the node.
    pub async fn stage(&self, request: v1::NodeStageVolumeRequest) -> Result<(), Error> {
        self.call("NodeStageVolume", self.node.clone().node_stage_volume(timed(request))).await.map(|_| ())
    }

    /// Undoes [`stage`](Self::stage).
    pub async fn unstage(&self, volume_id: &str, staging_target_path: String) -> Result<(), Error> {
        let request = v1::NodeUnstageVolumeRequest { volume_id: volume_id.to_owned(), staging_target_path };
        self.call("NodeUnstageVolume", self.node.clone().node_unstage_volume(timed(request)))
            .await
            .map(|_| ())
    }

    /// Publishes a volume for a pod.
    pub async fn publish(&self, request: v1::NodePublishVolumeRequest) -> Result<(), Error> {
        self.call("NodePublishVolume", self.node.clone().node_publish_volume(timed(request)))
            .await
            .map(|_| ())
    }

    /// Undoes [`publish`](Self::publish).
    pub async fn unpublish(&self, volume_id: &str, target_path: String) -> Result<(), Error> {
        let request = v1::NodeUnpublishVolumeRequest { volume_id: volume_id.to_owned(), target_path };
        self.call("NodeUnpublishVolume", self.node.clone().node_unpublish_volume(timed(request)))
            .await
            .map(|_| ())
    }

    /// Expands a volume's filesystem and returns the new capacity in bytes.
    pub async fn expand(&self, request: v1::NodeExpandVolumeRequest) -> Result<i64, Error> {
        Ok(self
            .call("NodeExpandVolume", self.node.clone().node_expand_volume(timed(request)))
            .await?
            .capacity_bytes)
    }

    /// Returns a volume's usage.
    pub async fn stats(&self, request: v1::NodeGetVolumeStatsRequest) -> Result<Vec<v1::VolumeUsage>, Error> {
        Ok(self
            .call("NodeGetVolumeStats", self.node.clone().node_get_volume_stats(timed(request)))
            .await?
            .usage)
    }

    /// Awaits a call with upstream's CSI timeout, and measures it.
    async fn call<T>(
        &self,
        method: &str,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Error> {
        let started = tokio::time::Instant::now();
        let outcome = socket::within(limits::CSI_TIMEOUT, call).await;
        // Go spells two of the codes differently.
        let code = match outcome.as_ref().err().map(Status::code) {
            None => "OK".to_owned(),
            Some(Code::Cancelled) => "Canceled".to_owned(),
            Some(code) => format!("{code:?}"),
        };
        let method = format!("/csi.v1.Node/{method}");
        self.measurements.observe(&CSI_TIME, &[&self.name, &method, &code, "false"], started.elapsed());
        Ok(outcome?)
    }
}

/// Passes the timeout to the driver, which derives the deadlines of its own operations from it.
fn timed<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(limits::CSI_TIMEOUT);
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_answer_from_the_driver_is_final() {
        let broken = Status::from_error(Box::new(std::io::Error::other("broken pipe")));
        for (status, is_final) in
            [(Status::unknown("no"), true), (Status::aborted("busy"), false), (broken, false)]
        {
            assert_eq!(Error::from(status).is_final, is_final);
        }
    }

    #[tokio::test]
    async fn calls_are_measured() {
        let measurements = Measurements::enabled();
        Driver::new(Path::new("/nonexistent"), "a.io", measurements.clone()).info().await.unwrap_err();
        let text = format!("{measurements:?}");
        assert!(text.contains(r#"["a.io", "/csi.v1.Node/NodeGetInfo", "#), "{text}");
    }
}
