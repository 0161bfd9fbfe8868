//! Object state metrics, 24-hour charts and log search for a Kontiki cluster.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! The crate builds on the API server's [`endpoint`](apiserver::endpoint) and reads the watch cache, so it
//! keeps no copies of objects. It has no time series database or PromQL engine; use Prometheus for those.

pub mod charts;
pub mod logs;
pub mod prometheus;
pub mod state;
pub mod traces;

pub use prometheus::Prometheus;
