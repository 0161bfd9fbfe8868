//! Finds bugs in Kubernetes controllers by injecting faults and comparing the result with fault-free runs.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! This crate is internal to Kontiki. It starts no cluster and no controller. A driver does that, sends the
//! clients' requests through [`proxy::forward`], and reports each store change to a [`Run`].
//!
//! ```text
//!  fault-free runs ──► Profile ──► Planner ─► plans ──► Run ──► Outcome ──► shrink ──► Report
//!         └──────────► Expected ─────────────────────────┘
//! ```
//!
//! Only faults that a real cluster can produce are injected. In particular, a live watch never skips an
//! event, and only a list with `resourceVersion=0` is served from the past.
//!
//! The method follows Sun et al., "Automatic Reliability Testing for Cluster Management Controllers"
//! (OSDI 2022).

mod baseline;
mod call;
mod expected;
mod faults;
pub mod limits;
pub mod markup;
mod objects;
pub mod proxy;
mod report;
mod run;
mod shrink;
mod summary;
mod verdict;

pub use self::{
    baseline::Baseline,
    call::Call,
    expected::Expected,
    faults::{Disruption, Faults, Injection, Planner, Profile, Target, Topology},
    objects::{Change, Objects},
    report::{Event, Failure, Report, Topic},
    run::{Outcome, Run, Scheduled, Shared},
    shrink::shrink,
    summary::Summary,
    verdict::Criteria,
};
