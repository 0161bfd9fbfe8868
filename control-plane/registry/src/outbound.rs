//! What the registry asks of others while it writes: webhooks that judge, change or convert objects, and who may do what.
//!
//! The registry knows no HTTP and no rules of access. The transport that serves it has both, and lends them.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use serde_json::Value;

use crate::contract::Caller;

/// Why a webhook gave no answer that can be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// It did not answer in time.
    #[error("Post {url:?}: context deadline exceeded")]
    Timeout {
        /// What was called.
        url: String,
    },
    /// It answered with another status than success.
    #[error("{0}")]
    Refused(String),
    /// It cannot be reached, or what it is called by cannot be used.
    #[error("Post {url:?}: {why}")]
    Unreachable {
        /// What was called.
        url: String,
        /// Why that failed.
        why: String,
    },
}

/// Decides what callers may do, for expressions and rules of admission that ask.
pub trait Authorization: Send + Sync {
    /// The decision about one question; it neither blocks nor takes long.
    fn decide(&self, caller: &Caller, check: &expressions::Check<'_>, verb: &str) -> expressions::Decision;
}

/// Calls webhooks.
#[async_trait]
pub trait Webhooks: Send + Sync {
    /// Posts a JSON body to what `config` names, and answers the body of a 200. `config` is a `WebhookClientConfig`: a `url` or a `service`,
    /// and the CA that its certificate must come from.
    async fn call(&self, config: &Value, body: Bytes, timeout: Duration) -> Result<Bytes, CallError>;
}
