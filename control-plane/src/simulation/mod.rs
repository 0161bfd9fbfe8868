//! Tests a controller against a whole cluster under faults, in virtual time and reproducibly from a seed.
//!
//! ```standalone_crate
//! use kontiki::{k8s_openapi::api::batch::v1::Job, simulation::{Faults, Simulation, State}};
//!
//! kontiki::simulation::install!();
//!
//! # async fn my_controller(client: kube::Client) {
//! #     let _ = kube::Api::<Job>::all(client).list(&Default::default()).await;
//! #     std::future::pending().await
//! # }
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
//!     .faults(Faults::none().rejections())
//!     .always("at most one job", at_most_one_job)
//!     .seeds(0..2)
//!     .run(create_backup);
//! # }
//! ```
//!
//! ```text
//!  test ──► a worker boots a cluster ──► fault-free runs ──► single faults ──► seeds ──► shrink the failure
//!
//!  workload ────► proxy ──┐
//!  controllers ─► proxy ──┴─► simulated network ──► servers ──► each revision of the store ──► State ──► checks
//! ```
//!
//! Faults are triggered by requests observed in the fault-free run, so they occur while the
//! controller is active.

mod builder;
#[doc(hidden)]
pub mod engine;
mod injector;
mod limits;
mod proxy;
mod run;
mod search;
mod state;
mod worker;

pub use chaos::{Faults, Report};

pub use self::{builder::Simulation, state::State};
#[doc(inline)]
pub use crate::__install_simulation as install;
