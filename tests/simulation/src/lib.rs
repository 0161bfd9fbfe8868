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

pub use driver::Report;
