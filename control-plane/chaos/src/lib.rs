//! Finds bugs in Kubernetes controllers by injecting faults and comparing the result with fault-free runs.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! This crate starts no cluster and no controller. A driver does that, sends the clients' requests through
//! [`proxy::forward`], and reports each store change to a [`Run`].
//!
//! ```text
//!  fault-free runs ─┬─► Profile ──► Planner ──► plans ──► Run ──► Recording ─┬─► verdict ──► shrink ──► Report
//!                   └─► Recordings ──► Expected ─────────────────────────────┘
//! ```
//!
//! Only faults that a real cluster can produce are injected. In particular, a live watch never skips an
//! event, and only a list with `resourceVersion=0` is served from the past.
//!
//! The method follows Sun et al., "Automatic Reliability Testing for Cluster Management Controllers"
//! (OSDI 2022).

mod call;
mod faults;
pub mod limits;
pub mod markup;
mod objects;
mod pace;
mod planner;
pub mod proxy;
mod recording;
mod report;
mod run;
mod shrink;
pub mod store;
mod verdict;

pub use self::{
    call::Call,
    faults::{Disruption, Faults, Injection, Kind, Target},
    objects::{Change, Objects},
    pace::Patience,
    planner::{Planner, Profile, Topology},
    recording::{Author, Recording},
    report::{Event, Failure, Report, Topic},
    run::{Criteria, Outcome, Run, Scheduled, Shared},
    shrink::shrink,
    verdict::Expected,
};
