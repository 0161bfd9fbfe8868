//! Errors from API calls, with the operation and its target.

pub use api::status::{Cause, CauseType, Details};
use api::{Reason, Status};

/// An error returned by a [`Client`](crate::Client) or a reconciler.
///
/// | Failure of a write | Applied | Recovery |
/// |---|---|---|
/// | [Conflict](Self::is_conflict) | No | Read the object again. A former leader's writes always conflict |
/// | Status 429 | No | Retry with backoff |
/// | Any other status below 500 | No | Correct the request or the permissions |
/// | [Unknown outcome](Self::is_outcome_unknown) | Possibly, even later | Repeat it only if idempotent |
/// | [`Shape`](Self::Shape), while decoding | Yes | Correct the Rust type |
///
/// The client never repeats a write that a server may have processed. Dropping a write's future also leaves
/// its outcome unknown. To make a write safe to repeat, create with a fixed name instead of `generateName`,
/// update with a resource version, and delete with a [UID](crate::DeleteParams::of_uid).
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use k8s_openapi::api::core::v1::ConfigMap;
/// # let server = std::sync::Arc::new(kontiki_client::fake::Objects::new());
/// # let context = kontiki_client::Context::new(server.clone(), "test", Default::default());
/// # let map: ConfigMap = serde_json::from_str(r#"{"metadata": {"namespace": "shop", "name": "prices"}}"#)?;
/// server.fail_writes(1, kontiki_client::Status::timeout("no response"));
/// while let Err(error) = context.client.create(&map).await {
///     if error.is_already_exists() {
///         break; // An earlier attempt may have succeeded.
///     } else if !error.is_outcome_unknown() {
///         return Err(error.into());
///     }
///     tokio::time::sleep(std::time::Duration::from_millis(100)).await;
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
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

    /// Whether a write may take effect despite this error: it timed out, the connection broke, or the server
    /// failed.
    pub fn is_outcome_unknown(&self) -> bool {
        self.status().is_some_and(|status| status.code >= 500)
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
