//! The web console of a Kontiki cluster.
