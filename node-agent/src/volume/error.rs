//! Volume errors, with upstream's messages. Each is recorded as an event, with its causes.

use std::{io, path::PathBuf};

use k8s_openapi::api::core::v1::Pod;

use super::{certificate, csi, local, persistent, token};
use crate::{budget, env};

/// A volume that could not be set up. The message ends in a space to match the kubelet, which prints a space
/// before the colon that introduces the cause.
#[derive(Debug, thiserror::Error)]
#[error("MountVolume.SetUp failed for volume {volume:?} ")]
pub struct Failure {
    volume: String,
    source: Box<Error>,
    reason: &'static str,
}

impl Failure {
    /// Whether the volume is being moved or restored.
    pub(crate) fn is_on_hold(&self) -> bool {
        matches!(&*self.source, Error::Local(error) if matches!(**error, local::Error::OnHold { .. }))
    }

    pub(crate) fn new(volume: &str, error: impl Into<Error>) -> Self {
        Self { volume: volume.to_owned(), source: Box::new(error.into()), reason: "FailedMount" }
    }

    /// Gives the failure its own reason if the pod uses the volume as a block device and its claim is valid.
    pub(crate) fn in_pod(self, pod: &Pod) -> Self {
        let is_claim =
            matches!(*self.source, Error::Claim(..) | Error::ClaimTimeout(_) | Error::VolumeMode(..));
        let (_, is_device) = persistent::uses(pod, &self.volume);
        if is_device && !is_claim { Self { reason: "FailedMapVolume", ..self } } else { self }
    }

    /// Returns the reason of the event that reports the failure.
    pub(crate) fn reason(&self) -> &'static str {
        self.reason
    }
}

/// Why a volume was not set up or torn down.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("this kind of volume is not supported by the node agent")]
    Unsupported,
    #[error("this kind of volume cannot be a block device")]
    NoBlockMode,
    #[error("the volume has volumeMode {0}, but is specified in {1}")]
    VolumeMode(&'static str, &'static str),
    #[error("no volume plugin matched")]
    NoPlugin,
    #[error("unknown storage medium {0:?}")]
    UnknownMedium(String),
    #[error("the medium must specify a page size, because the pod requests several huge page sizes")]
    AmbiguousPageSize,
    #[error("the pod does not request the huge pages of the medium HugePages{0}")]
    PageSize(String),
    #[error("hostPath type check failed: {0} is not {1}")]
    HostPathMismatch(String, &'static str),
    #[error("{0} is an invalid volume type")]
    HostPathType(String),
    #[error("configmap references non-existent config key: {0}")]
    ConfigMapKey(String),
    #[error("references non-existent secret key: {0}")]
    SecretKey(String),
    #[error("invalid path: {0:?} must be relative and may not contain '..'")]
    InvalidPath(String),
    #[error("the {0} has not been issued yet")]
    NotIssued(&'static str),
    #[error("combination of signerName and labelSelector matched zero ClusterTrustBundles")]
    NoTrustBundle,
    #[error("error processing PVC {0}/{1}")]
    Claim(String, String, #[source] ClaimError),
    #[error("PVC {0}: timed out waiting for the condition")]
    ClaimTimeout(String),
    #[error("failed to get the node")]
    FetchNode(#[source] client::Error),
    #[error("NodeAffinity check failed: no matching NodeSelectorTerms")]
    NodeAffinity,
    #[error(
        "path {0:?} is not the volume's directory {1:?}; if the data directory was moved, leave a symlink at \
         its old path; if the PersistentVolume was renamed, recreate it under its original name"
    )]
    ForeignPath(PathBuf, PathBuf),
    #[error("path {0:?} does not exist")]
    PathMissing(PathBuf),
    #[error("path {0:?} is not a directory")]
    NotADirectory(PathBuf),
    #[error("{0} is still mounted")]
    StillMounted(PathBuf),
    #[error("{0}")]
    File(PathBuf, #[source] io::Error),
    #[error("{0} {1}")]
    Operation(&'static str, PathBuf, #[source] io::Error),
    #[error("volume setup was interrupted")]
    Interrupted,
    #[error(transparent)]
    Owner(#[from] api::Invalid),
    #[error(transparent)]
    Budget(#[from] budget::Exceeded),
    #[error(transparent)]
    Reference(#[from] env::Error),
    #[error(transparent)]
    Token(token::Error),
    #[error(transparent)]
    Certificate(certificate::Error),
    #[error(transparent)]
    Csi(#[from] csi::Error),
    #[error(transparent)]
    Local(#[from] Box<local::Error>),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// An error resolving a PersistentVolumeClaim to its PersistentVolume.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ClaimError {
    #[error("failed to fetch PVC from API server")]
    Fetch(#[source] client::Error),
    #[error("PVC is being deleted")]
    Deleting,
    #[error("PVC is not bound")]
    NotBound,
    #[error("failed to get PV {0} from the API server")]
    FetchVolume(String, #[source] client::Error),
    #[error("found PV object {0} with nil pv.Spec.ClaimRef indicating it is not yet bound to the claim")]
    NoClaimRef(String),
    #[error("found PV object {0} with a pv.Spec.ClaimRef.UID {1} that does not point to the claim {2}")]
    OtherClaim(String, String, String),
}
