//! The reasons for which a container waits.

/// Why a container is not running. A variant's name is the reason in the container's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of the Kubernetes API")]
pub enum Reason {
    InvalidImageName,
    ImageInspectError,
    ErrImageNeverPull,
    ErrImagePull,
    RegistryUnavailable,
    SignatureValidationFailed,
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
    /// Returns the reason for a failed pull. A runtime selects a specific one by starting its error with it.
    pub(in crate::pod) fn of_pull_error(message: &str) -> Self {
        let specific = [Self::RegistryUnavailable, Self::SignatureValidationFailed];
        specific
            .into_iter()
            .find(|reason| message.starts_with(&reason.to_string()))
            .unwrap_or(Self::ErrImagePull)
    }

    /// Whether a pull has failed, so that `ImagePullBackOff` follows.
    pub(in crate::pod) fn is_pull_error(self) -> bool {
        matches!(self, Self::ErrImagePull | Self::RegistryUnavailable | Self::SignatureValidationFailed)
    }

    /// Whether the container has no image, for any reason.
    pub(in crate::pod) fn is_image_error(self) -> bool {
        self.step() == Step::Image
    }

    pub(super) fn step(self) -> Step {
        match self {
            Self::InvalidImageName
            | Self::ImageInspectError
            | Self::ErrImageNeverPull
            | Self::ErrImagePull
            | Self::RegistryUnavailable
            | Self::SignatureValidationFailed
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
