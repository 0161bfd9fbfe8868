//! The web console of a Kontiki cluster.

pub mod overview;
