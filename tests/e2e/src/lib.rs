//! End-to-end tests: real processes, real clients and real faults, in one test binary with a module for each
//! area.
//!
//! The public modules also make up `kontiki-stress`, which runs them for longer with random seeds.
//! Only `make nightly` runs the tests in modules named `nightly`.

pub mod cluster_faults;
pub mod etcd;
pub mod fuzz;
mod shim;
pub mod store_faults;

#[cfg(test)]
mod api;
#[cfg(test)]
mod book;
#[cfg(test)]
mod chaos;
#[cfg(test)]
mod console;
#[cfg(test)]
mod crashes;
#[cfg(test)]
mod embedded_cluster;
#[cfg(test)]
mod examples;
#[cfg(test)]
mod failover;
#[cfg(test)]
mod full_disk;
#[cfg(test)]
mod hosts;
#[cfg(test)]
mod local_cluster;
#[cfg(test)]
mod raft_log;
#[cfg(test)]
mod refusals;
#[cfg(test)]
mod scripts;
#[cfg(test)]
mod settings;
#[cfg(test)]
mod test_clusters;
#[cfg(test)]
mod thin_binaries;
#[cfg(test)]
mod volume_backups;

/// Resolves a path relative to `tests/e2e`. This happens at run time, because several checkouts may share
/// build artifacts.
#[cfg(test)]
fn source(path: &str) -> std::path::PathBuf {
    std::path::Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| ".".into())).join(path)
}
