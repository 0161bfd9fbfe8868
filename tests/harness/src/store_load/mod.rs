//! Store clients and watchers that record their history for [`crate::check`], in real and in simulated
//! clusters.

pub mod limits;
pub mod requests;
pub mod watcher;
pub mod workload;
