//! External dependencies of the write path: admission and conversion webhooks, and authorization.
//!
//! The registry implements neither HTTP nor authorization. The transport layer provides both through these
//! traits.

use std::{fmt, time::Duration};

use api::Status;
use async_trait::async_trait;
use bytes::Bytes;
use serde_json::Value;

use crate::contract::Caller;

/// An error from calling a webhook.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The call timed out.
    #[error("Post {url:?}: context deadline exceeded")]
    Timeout {
        /// The webhook URL.
        url: String,
    },
    /// The webhook returned an unsuccessful HTTP status.
    #[error("{0}")]
    Refused(String),
    /// The webhook is unreachable, or its client configuration is invalid.
    #[error("Post {url:?}: {why}")]
    Unreachable {
        /// The webhook URL.
        url: String,
        /// The cause of the failure.
        why: String,
    },
}

/// The authorizer used by admission plugins and CEL expressions.
pub trait Authorization: Send + Sync {
    /// Performs one authorization check. Must be fast and must not block.
    fn decide(&self, caller: &Caller, check: &expressions::Check<'_>, verb: &str) -> expressions::Decision;
}

/// Authorizes a write by its content, which is known only after patching and mutating admission.
#[async_trait]
pub trait WriteGuard: Send + Sync {
    /// Checks one attempt to store `new` in place of `old`, which is `None` for a creation. The attempt
    /// succeeds only if `old` is still current, and each retry is checked again.
    async fn check(&self, old: Option<&Value>, new: &Value) -> Result<(), Status>;
}

impl fmt::Debug for dyn WriteGuard {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("WriteGuard")
    }
}

/// Calls webhooks.
#[async_trait]
pub trait Webhooks: Send + Sync {
    /// Posts JSON to a webhook and returns the body of a 200 response. `config` is a `WebhookClientConfig`: a
    /// `url` or `service`, and a CA bundle.
    async fn call(&self, config: &Value, body: Bytes, timeout: Duration) -> Result<Bytes, CallError>;
}
