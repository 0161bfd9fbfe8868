//! Errors from API calls, with the operation and its target.

use api::{Reason, Status, status::CauseType};

/// An error returned by [`crate::typed::Client`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The API server returned an error or was unreachable.
    #[error("{doing} {what}")]
    Api {
        /// The verb.
        doing: &'static str,
        /// Resource, namespace and name.
        what: String,
        /// The returned status.
        #[source]
        source: Box<Status>,
    },
    /// An object could not be encoded or decoded as its type.
    #[error("{doing} {what}")]
    Shape {
        /// The operation: encode or decode.
        doing: &'static str,
        /// The resource, namespace and name, where known.
        what: String,
        /// The serialization error.
        #[source]
        source: serde_json::Error,
    },
}

impl Error {
    /// Creates an internal error for a reconciler to return.
    pub fn internal(doing: &'static str, what: impl Into<String>, why: impl std::fmt::Display) -> Self {
        Self::Api { doing, what: what.into(), source: Box::new(Status::internal(why)) }
    }

    /// Whether the API status has this reason.
    pub fn is(&self, reason: Reason) -> bool {
        self.status().is_some_and(|s| s.is(reason))
    }

    /// Whether the object does not exist.
    pub fn is_not_found(&self) -> bool {
        self.is(Reason::NotFound)
    }

    /// Whether the write conflicted with a concurrent change. Read the object again before retrying.
    pub fn is_conflict(&self) -> bool {
        self.is(Reason::Conflict)
    }

    /// Whether an object with this name already exists.
    pub fn is_already_exists(&self) -> bool {
        self.is(Reason::AlreadyExists)
    }

    /// Whether the request failed because the namespace is terminating or deleted.
    pub fn is_namespace_terminating(&self) -> bool {
        self.status().is_some_and(|s| {
            s.has_cause(CauseType::NamespaceTerminating)
                || s.is(Reason::NotFound) && s.details.as_ref().is_some_and(|d| d.kind == "namespaces")
        })
    }

    /// If the authorizer denied the request, returns its message, which names the verb and resource.
    /// Admission also returns 403, for example when a quota is exceeded, so only the message distinguishes
    /// the two.
    pub(crate) fn missing_permission(&self) -> Option<&str> {
        let status = self.status().filter(|status| status.is(Reason::Forbidden))?;
        status.message.contains("forbidden: User \"").then_some(status.message.as_str())
    }

    /// Returns the API status, or `None` for a serialization error.
    pub fn status(&self) -> Option<&Status> {
        match self {
            Self::Api { source, .. } => Some(source),
            Self::Shape { .. } => None,
        }
    }
}

/// Formats an error and its causes as a single line, for logs and events.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut line = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        line.push_str(": ");
        line.push_str(&next.to_string());
        cause = next.source();
    }
    line
}
