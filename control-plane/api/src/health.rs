//! Health status, reported by plugins and exposed by the API server.

/// The result of a health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// The component is working.
    Healthy,
    /// The component is not working. Contains the reason.
    Unhealthy(String),
}
