//! Metrics and health checks that the embedding application adds to the server's own.

use api::Health;
use futures::future::BoxFuture;

/// A source of further metrics and health checks; see [`Handle::add_report`](crate::Handle::add_report).
pub trait Report: Send + Sync {
    /// Appends to `/metrics`, in the OpenMetrics text format and without `# EOF`.
    fn metrics(&self, text: &mut String);

    /// Returns named health checks, served at `/healthz/plugins`. They never affect `/healthz`, `/livez` or
    /// `/readyz`.
    fn health(&self) -> Vec<(String, Health)> {
        Vec::new()
    }

    /// Returns the OpenMetrics text for `/metrics/COMPONENT`, if this report provides it. The future yields
    /// `None` on failure.
    fn component_metrics(&self, _component: &str) -> Option<BoxFuture<'static, Option<String>>> {
        None
    }
}
