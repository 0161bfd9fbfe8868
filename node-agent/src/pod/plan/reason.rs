//! The reasons for which a container waits.

/// Why a container is not running. A variant's name is the reason in the container's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of the Kubernetes API")]
pub enum Reason {
    InvalidImageName,
    ImageInspectError,
    ErrImageNeverPull,
    ErrImagePull,
    ImagePullBackOff,
    CreateContainerConfigError,
    CreateContainerError,
    RunContainerError,
    PostStartHookError,
    CrashLoopBackOff,
    RestartingAllContainers,
    /// The start was canceled, because the pod is stopping or the image was replaced. Never reported.
    Canceled,
}

/// The step of a container start that a [`Reason`] refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Image,
    Create,
    /// The container exists, so the restart backoff applies.
    Run,
}

impl Reason {
    pub(super) fn step(self) -> Step {
        match self {
            Self::InvalidImageName
            | Self::ImageInspectError
            | Self::ErrImageNeverPull
            | Self::ErrImagePull
            | Self::ImagePullBackOff => Step::Image,
            Self::CreateContainerConfigError | Self::CreateContainerError | Self::Canceled => Step::Create,
            Self::RunContainerError
            | Self::PostStartHookError
            | Self::CrashLoopBackOff
            | Self::RestartingAllContainers => Step::Run,
        }
    }
}

impl std::fmt::Display for Reason {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(self, formatter)
    }
}
