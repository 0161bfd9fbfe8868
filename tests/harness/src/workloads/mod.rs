//! Cluster-wide workloads, and the invariants that must hold during fault injection.
//!
//! Both the seeded simulation and the real-process test use this module. The caller owns the cluster and
//! injects the faults. This module depends only on one client per server, tokio's clock and a seed, so
//! simulated runs are deterministic.
//!
//! ```text
//!   work/      one task for each workload   --- calls --->   servers
//!   follow     one task for each watch      <-- changes --   servers
//!      |                                                        ^
//!      v                                                        | faults
//!   Monitor -> invariants/ (pure) -> findings     <--------  the caller: running pods and active faults
//! ```
//!
//! A failed request may still take effect, even much later, so no check relies on its outcome. Watches of
//! different resources are not synchronized, so checks compare revisions rather than arrival order.

mod follow;
mod invariants;
mod limits;
mod manifests;
mod monitor;
mod object;
mod run;
mod work;
mod worker;

pub use self::{
    invariants::runtimes::RunningPod,
    manifests::{IMAGE, NAMESPACE, SERVICES},
    monitor::{Finding, Monitor},
    run::{Containers, Options, Outcome, Run},
};
