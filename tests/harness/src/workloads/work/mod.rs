//! The workloads. Each loops until the run stops, and exits only once the cluster has completed its requests.

pub(crate) mod apps;
pub(crate) mod ledger;
pub(crate) mod ownership;
pub(crate) mod races;
pub(crate) mod stage;
