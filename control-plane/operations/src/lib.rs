//! Cluster operations API, shared by the `kontiki` command and embedders.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! | module | purpose |
//! |---|---|
//! | [`ClusterAdmin`] | join tokens, members and backups of a running cluster |
//! | [`join`] | servers and nodes join and leave; bootstrap tokens; certificate revocation |
//! | [`lineage`] | creating a cluster; which cluster a data directory belongs to |
//! | [`identity`] | refuses cloned data directories, and keeps a node from following another cluster |
//! | [`pki`], [`certificates`] | the cluster's CAs and keys; the certificates of a server |
//! | [`rotation`] | rotates those keys while the cluster runs |
//! | [`backup`] | encrypted backups, and restoring from them |
//! | [`upgrade`] | rolling upgrades with automatic rollback |
//! | [`manifests`] | applies a directory of manifests, and deletes what is removed from it |
//! | [`presence`] | publishes the addresses of the live API servers |
//! | [`settings`], [`process_metrics`] | the settings and metrics that servers and nodes share |
//!
//! Most modules have a client side for administrators and a side that runs in a server or node. This crate
//! does not start servers or nodes. The `kontiki` crate starts them and passes their configuration as
//! [`ServerOptions`] and [`NodeOptions`].

#[cfg(feature = "backups")]
pub mod backup;
pub mod certificates;
mod clocks;
mod cluster_admin;
pub mod encryption;
pub mod files;
pub mod http;
mod identity_lease;
pub mod join;
mod limits;
pub mod lineage;
pub mod manifests;
mod options;
pub mod pki;
pub mod presence;
pub mod process_metrics;
pub mod rotation;
pub mod settings;
pub mod upgrade;

pub use cluster_admin::ClusterAdmin;
pub use join::identity;

pub use options::{DEFAULT_SERVER_NAME, NodeOptions, Peer, ServerOptions};
pub use settings::PodEncryption;
