//! Metrics of a Kontiki cluster's objects, a day of charts, and the search of logs.
//!
//! All of it stands on the API server's [`endpoint`](apiserver::endpoint) and reads the watch cache, so no object is held twice. There is
//! no time series database and no PromQL here: the engine for more is Prometheus.

pub mod charts;
pub mod logs;
pub mod prometheus;
pub mod state;
pub mod traces;

pub use prometheus::Prometheus;
