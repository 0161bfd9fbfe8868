//! The health that plugins report and the API server serves.

/// The result of a health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// The component can do its work.
    Healthy,
    /// The component cannot do its work, for this reason.
    Unhealthy(String),
}
