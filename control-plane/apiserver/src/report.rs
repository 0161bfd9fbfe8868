//! Metrics and health checks that the embedding program adds to the server's own.

use api::Health;
use futures::future::BoxFuture;

/// A source of further metrics and health checks; see [`Handle::add_report`](crate::Handle::add_report).
pub trait Report: Send + Sync {
    /// Appends to `/metrics`, in the OpenMetrics text format and without `# EOF`.
    fn metrics(&self, text: &mut String);

    /// Checks by name, served at `/healthz/plugins`. They never decide `/healthz`, `/livez` or `/readyz`.
    fn health(&self) -> Vec<(String, Health)> {
        Vec::new()
    }

    /// The page `/metrics/COMPONENT` in the same format, if this report has it. The future answers `None` if it fails.
    fn component_metrics(&self, _component: &str) -> Option<BoxFuture<'static, Option<String>>> {
        None
    }
}
