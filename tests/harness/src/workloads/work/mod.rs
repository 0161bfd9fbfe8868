//! The workloads. Each goes round until the run stops, and ends only when the cluster has done all that it asked for.

pub(crate) mod apps;
pub(crate) mod ledger;
pub(crate) mod ownership;
pub(crate) mod races;
pub(crate) mod stage;
