//! The errors of a server.

use api::Status;
use operations::pki;

/// Why a server could not start or had to stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The data directory was written by an incompatible version.
    #[error(transparent)]
    Format(#[from] crate::data_format::UnsupportedFormat),
    /// Options that cannot be meant.
    #[error("{0}")]
    Options(String),
    /// A generic control plane was started on the data of a Kubernetes cluster. Its controllers would delete namespaces and dependents
    /// without seeing pods and the other objects that it does not serve.
    #[error(
        "the store holds the data of a Kubernetes cluster, so this server cannot start as a generic control plane"
    )]
    NotGeneric,
    /// A controller was named that does not exist.
    #[error("there is no controller {name:?}; the controllers are {}", known.join(", "))]
    UnknownController {
        /// The name that was given.
        name: String,
        /// The names of the built-in controllers.
        known: Vec<String>,
    },
    /// A CustomResourceDefinition was refused, or did not become established in time.
    #[error("cannot install the CustomResourceDefinition {name}: {why}")]
    Crd {
        /// Its name.
        name: String,
        /// What the API said last.
        why: String,
    },
    /// The cluster could not be joined.
    #[error("the server cannot join")]
    Join(#[from] operations::join::Error),
    /// The address of the machine has changed. The server takes the new one when it is started again.
    #[error(transparent)]
    Address(operations::join::Error),
    /// A store has data, and the cluster's keys are gone. New ones would lock out all nodes and users, and open no Secret.
    #[error(
        "{} holds a cluster, but there are no keys in {}: copy that directory from another server, or use `kontiki restore` with a backup, which has them",
        store.display(), keys.display()
    )]
    NoKeys {
        /// The directory of the store.
        store: std::path::PathBuf,
        /// Where the keys should be.
        keys: std::path::PathBuf,
    },
    /// The data directory holds no cluster, or not the expected one.
    #[error(transparent)]
    Lineage(#[from] operations::lineage::Error),
    /// The server has no store, and the other servers did not admit it.
    #[error(
        "this server has no store, and cannot get the data from the other servers. Start them; if they run and refuse it, run `kontiki reset-server`; if they are lost, use `kontiki restore`"
    )]
    NoStore(#[source] store::Error),
    /// The cluster was restored without this server.
    #[error(transparent)]
    Superseded(#[from] operations::backup::fence::Superseded),
    /// A backup could not be restored.
    #[error("cannot restore the backup")]
    Restore(#[source] Box<operations::backup::Error>),
    /// Keys or certificates.
    #[error(transparent)]
    Pki(#[from] pki::Error),
    /// A file of this server.
    #[error(transparent)]
    File(#[from] crate::FileError),
    /// The store.
    #[error("the store failed")]
    Store(#[from] store::Error),
    /// What says how the store is encrypted.
    #[error("encryption in the store")]
    Encryption(#[from] registry::encryption::Error),
    /// The registry.
    #[error("the registry failed: {0}")]
    Registry(Status),
    /// The API server.
    #[error("the API server failed")]
    ApiServer(#[from] apiserver::Error),
    /// The threads of the scheduler or the controllers.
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
    /// Parts of the server did not stop in time, and were aborted.
    #[error("timed out waiting for {} to stop", tasks.join(", "))]
    StopTimeout {
        /// The names of those parts.
        tasks: Vec<&'static str>,
    },
    /// A part of the server ended although nobody asked it to.
    #[error("{0} ended unexpectedly")]
    Ended(&'static str),
}

impl Error {
    pub(crate) fn options(why: impl std::fmt::Display) -> Self {
        Self::Options(why.to_string())
    }
}
