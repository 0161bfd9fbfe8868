//! The seeded [`store`](mod@crate::store) and cluster (`src/bin/cluster`) simulations, and their shared
//! command line.
//!
//! The simulations are separate binaries, because they override the C library's clocks and randomness
//! differently. This library must not reference the `mad_turmoil` crate, because that would link the crate's
//! overrides into both binaries.
//!
//! The store simulation runs on turmoil. The cluster simulation runs on [`kontiki::simulation::engine`].

pub mod driver;
pub mod store;

use api::known_bugs::Bug;
pub use driver::Report;

/// The injectable bugs that the cluster simulation must detect.
pub const CLUSTER_BUGS: [Bug; 8] = [Bug::K1, Bug::K2, Bug::K3, Bug::K4, Bug::K5, Bug::K6, Bug::K7, Bug::K8];
/// The injectable bugs that the recovery simulation must detect.
pub const RECOVERY_BUGS: [Bug; 7] = [Bug::R1, Bug::R2, Bug::R3, Bug::R4, Bug::V1, Bug::V2, Bug::V3];
