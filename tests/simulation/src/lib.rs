//! Two seeded simulations, of the [`store`](mod@crate::store) and of a whole cluster (`src/bin/cluster`), and their command line.
//!
//! Each has its own binary, because each replaces the C library's clocks and randomness in its own way. For the same reason this library
//! must not name `mad_turmoil`, which would link its replacements into both.
//!
//! The simulation of the store runs on turmoil, and that of the whole cluster on [`kontiki::simulation::engine`].

pub mod driver;
pub mod store;

use api::known_bugs::Bug;
pub use driver::Report;

/// The known bugs of the simulation of a whole cluster.
pub const CLUSTER_BUGS: [Bug; 8] = [Bug::K1, Bug::K2, Bug::K3, Bug::K4, Bug::K5, Bug::K6, Bug::K7, Bug::K8];
/// The known bugs of its recovery runs.
pub const RECOVERY_BUGS: [Bug; 4] = [Bug::R1, Bug::R2, Bug::R3, Bug::R4];
