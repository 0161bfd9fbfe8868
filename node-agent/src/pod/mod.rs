//! Pod lifecycle. Each pod has a worker that observes, plans and acts.
//!
//! ```text
//!   API (informer) --\                              /--> report --> pods/status
//!                     supervisor --> worker: observe -> plan -> status, actions --> CRI, volumes, probes
//!   CRI (events)   --/                 ^                          |
//!                                      +------- outcomes ---------+
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | [`plan`], [`status`], [`phase`], [`conditions`], [`backoff`] | pure: next actions and pod status |
//! | [`resources`], [`cgroup`], [`security`], [`dns`], [`hosts`], [`sandbox`], [`image`] | pure: pod spec to CRI conversion |
//! | [`admission`], [`fit`], [`preemption`] | pure: pod admission |
//! | [`allocation`], [`users`] | resource allocation |
//! | [`observed`] | the pod's state in the runtime |
//! | [`worker`], [`start`], [`kill`], [`resize`], [`hook`], `pull` and `effects` | thin effects |
//! | [`supervisor`], [`orphan`] | all pods of the node |

pub mod admission;
pub mod allocation;
pub mod backoff;
pub mod cgroup;
pub mod conditions;
pub mod dns;
mod effects;
mod error;
pub mod fit;
pub mod hook;
pub mod hosts;
pub mod image;
pub mod kill;
pub mod observed;
pub mod orphan;
pub mod phase;
pub mod plan;
pub mod preemption;
mod pull;
pub mod qos_cgroups;
pub mod report;
pub mod resize;
pub mod sandbox;
pub mod security;
pub mod start;
pub mod status;
pub mod supervisor;
pub mod termination_log;
pub mod terminations;
#[cfg(test)]
mod tests;
pub mod users;
pub mod worker;

pub use crate::{events, resources};

pub use error::ConfigError;
