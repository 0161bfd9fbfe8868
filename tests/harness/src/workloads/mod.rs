//! Workloads for a whole cluster, and the invariants that must hold while faults strike it.
//!
//! The seeded simulation and the test of real processes both use this module. They own the cluster and the faults; this module knows only
//! one client for each server, tokio's time and a seed, so a simulated run repeats exactly.
//!
//! ```text
//!   work/      one task for each workload   --- calls --->   servers
//!   follow     one task for each watch      <-- changes --   servers
//!      |                                                        ^
//!      v                                                        | faults
//!   Monitor -> invariants/ (pure) -> findings     <--------  the caller: what runs on the nodes, which faults are in force
//! ```
//!
//! A call that fails may still take effect, also much later. No check draws a conclusion from such a call. Watches of different
//! resources are not in step, so checks compare revisions and never the order of arrival.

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
