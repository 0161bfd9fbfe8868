//! Tests a controller against a whole cluster under faults, in virtual time and reproducibly from a seed.
//!
//! ```no_run
//! use kontiki::{k8s_openapi::api::batch::v1::Job, simulation::{Faults, Simulation, State}};
//!
//! kontiki::simulation::install!();
//!
//! # async fn my_controller(_: kube::Client) {}
//! # async fn create_backup(_: kube::Client) -> kube::Result<()> { Ok(()) }
//! fn at_most_one_job(state: &State) -> anyhow::Result<()> {
//!     anyhow::ensure!(state.list::<Job>().len() <= 1);
//!     Ok(())
//! }
//!
//! # fn main() {
//! // In a `#[test]`:
//! Simulation::new()
//!     .controller("backups", my_controller)
//!     .faults(Faults::all())
//!     .always("at most one job", at_most_one_job)
//!     .seeds(0..20)
//!     .run(create_backup);
//! # }
//! ```
//!
//! ```text
//!  test ──► worker process boots a cluster ──► two runs without faults ──► one run for each seed ──► shrink the first failure
//!
//!  workload ────► proxy ──┐
//!  controllers ─► proxy ──┴─► simulated network ──► servers ──► each revision of the store ──► State ──► checks
//! ```
//!
//! Each seed's faults are triggered by writes observed in the fault-free run, so they occur while the
//! controller is active.

mod builder;
mod call;
pub mod engine;
mod faults;
mod injector;
mod limits;
mod proxy;
mod report;
mod run;
mod search;
mod state;
mod worker;

pub use self::{builder::Simulation, faults::Faults, report::Report, state::State};
#[doc(inline)]
pub use crate::__install_simulation as install;
