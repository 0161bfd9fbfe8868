//! Pod lifecycle errors. Each message, with its causes, is reported in a status or an event.

use std::io;

use super::security;
use crate::{budget, cri, device, dra, env, volume};

/// Why the configuration of a container cannot be generated: a `CreateContainerConfigError`.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ConfigError {
    #[error("unable to find target container {0}")]
    NoTarget(String),
    #[error("annotation {key} is not {expected}")]
    Annotation { key: &'static str, expected: &'static str },
    #[error("user namespace")]
    UserNamespace(#[source] io::Error),
    #[error("read the groups of the pod's volumes")]
    VolumeGroups(#[source] io::Error),
    #[error("write the pod's hosts file")]
    HostsFile(#[source] io::Error),
    #[error("create the termination message file")]
    TerminationFile(#[source] io::Error),
    #[error("query the features of the runtime")]
    Features(#[source] cri::Error),
    #[error(transparent)]
    Budget(#[from] budget::Exceeded),
    #[error(transparent)]
    Env(#[from] env::Error),
    #[error(transparent)]
    Security(#[from] security::Error),
    #[error(transparent)]
    Mount(#[from] volume::mounts::Error),
    #[error(transparent)]
    Device(#[from] device::Error),
    #[error(transparent)]
    Claim(#[from] dra::Error),
}

/// Why an image was not pulled: an `ErrImagePull`.
#[derive(Debug, thiserror::Error)]
pub(super) enum PullError {
    #[error("pull QPS exceeded")]
    Rate,
    #[error("record the pull")]
    Record(#[source] io::Error),
    #[error("image {0:?} is missing after a successful pull")]
    Missing(String),
    #[error(transparent)]
    Runtime(#[from] cri::Error),
}

/// An error releasing the volumes or devices of a terminated pod.
#[derive(Debug, thiserror::Error)]
pub(super) enum TearDownError {
    #[error(transparent)]
    Volume(#[from] volume::Error),
    #[error(transparent)]
    Claim(#[from] dra::Error),
}
