//! The errors of a server.

use api::Status;

use crate::pki;

/// Why a server could not start or had to stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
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
    Join(#[from] crate::join::Error),
    /// The address of the machine has changed. The server takes the new one when it is started again.
    #[error(transparent)]
    Address(crate::join::Error),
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
    /// A part of the server ended although nobody asked it to.
    #[error("{0} ended unexpectedly")]
    Ended(&'static str),
}

impl Error {
    pub(crate) fn options(why: impl std::fmt::Display) -> Self {
        Self::Options(why.to_string())
    }
}
