//! The bounds of what is asked of Prometheus.

use std::time::Duration;

/// Longest wait for a whole answer. A person waits for it.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// Largest answer in bytes: some ten thousand alerts.
pub(super) const ANSWER_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Questions at once from one server; further ones wait, within their timeout.
pub(super) const QUESTIONS_MAX: usize = 8;

/// Alerts in one answer to a user. Those that fire come first.
pub(super) const ALERTS_MAX: usize = 500;
