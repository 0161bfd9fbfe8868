//! The errors of a server.

use api::Status;
use operations::pki;
use tasks::Failure;

/// Why a server could not start or had to stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The data directory was written by an incompatible version.
    #[error(transparent)]
    Format(#[from] crate::data_format::UnsupportedFormat),
    /// The options are invalid.
    #[error("{0}")]
    Options(String),
    /// A generic control plane was started on the data of a Kubernetes cluster. Its controllers would delete
    /// namespaces and dependents without accounting for pods and other unserved resources.
    #[error(
        "the store holds the data of a Kubernetes cluster, so this server cannot start as a generic control plane"
    )]
    NotGeneric,
    /// The options refer to an unknown controller.
    #[error("there is no controller {name:?}; the controllers are {}", known.join(", "))]
    UnknownController {
        /// The unknown name.
        name: String,
        /// The names of the built-in controllers.
        known: Vec<String>,
    },
    /// A CustomResourceDefinition was refused, or did not become established in time.
    #[error("cannot install the CustomResourceDefinition {name}: {why}")]
    Crd {
        /// Name of the CRD.
        name: String,
        /// The last error message.
        why: String,
    },
    /// The cluster could not be joined.
    #[error("the server cannot join")]
    Join(#[from] operations::join::Error),
    /// The machine's address has changed. The server uses the new one after a restart.
    #[error(transparent)]
    Address(operations::join::Error),
    /// The store has data, but the cluster keys are missing. New keys would lock out all nodes and users, and
    /// could not decrypt Secrets.
    #[error(
        "{} holds a cluster, but there are no keys in {}: copy that directory from another server, or use `kontiki restore` with a backup, which has them",
        store.display(), keys.display()
    )]
    NoKeys {
        /// The directory of the store.
        store: std::path::PathBuf,
        /// The expected PKI directory.
        keys: std::path::PathBuf,
    },
    /// The data directory holds no cluster, or not the expected one.
    #[error(transparent)]
    Lineage(#[from] operations::lineage::Error),
    /// The server has no local store data, and the other servers did not accept it as a member.
    #[error(
        "this server has no store, and cannot get the data from the other servers. Start them; if they are running and reject this server, run `kontiki reset-server`; if they are lost, use `kontiki restore`"
    )]
    NoStore(#[source] store::Error),
    /// The cluster was restored without this server.
    #[error(transparent)]
    #[doc(hidden)]
    #[cfg(feature = "rocksdb")]
    Superseded(#[from] operations::backup::fence::Superseded),
    /// A backup could not be restored.
    #[error("cannot restore the backup")]
    #[cfg(feature = "rocksdb")]
    Restore(#[source] Box<operations::backup::Error>),
    /// A key or certificate operation failed.
    #[error(transparent)]
    Pki(#[from] pki::Error),
    /// A file operation failed.
    #[error(transparent)]
    File(#[from] crate::FileError),
    /// The store failed.
    #[error("the store failed")]
    Store(#[from] store::Error),
    /// The encryption-at-rest configuration cannot be used.
    #[error("cannot configure encryption at rest")]
    #[doc(hidden)]
    Encryption(#[from] registry::encryption::Error),
    /// The registry failed.
    #[error("the registry failed: {0}")]
    Registry(Status),
    /// The API server failed.
    #[error("the API server failed")]
    ApiServer(#[from] apiserver::Error),
    /// The threads of the store or the plugins could not be started.
    #[error("cannot start threads")]
    Threads(#[source] std::io::Error),
    /// The server was not ready within its [start timeout](crate::Builder::start_timeout), and was stopped.
    #[error("the server did not start within {timeout:?}: it was waiting for {stage}")]
    StartTimeout {
        /// What the server was waiting for.
        stage: crate::StartStage,
        /// The timeout that expired.
        timeout: std::time::Duration,
    },
    /// Some tasks did not stop in time and were aborted.
    #[error("timed out waiting for {} to stop", tasks.join(", "))]
    StopTimeout {
        /// Names of the aborted tasks.
        tasks: Vec<&'static str>,
    },
    /// The named task exited unexpectedly.
    #[error("{0} exited unexpectedly")]
    Ended(&'static str),
}

impl Error {
    pub(crate) fn of_tasks(failure: Failure<Self>) -> Self {
        match failure {
            Failure::Failed(error) => error,
            Failure::Ended(task) => Self::Ended(task),
            Failure::StopTimeout(tasks) => Self::StopTimeout { tasks },
        }
    }

    pub(crate) fn options(why: impl std::fmt::Display) -> Self {
        Self::Options(why.to_string())
    }
}
