//! Machine installation and administration, and the process setup that all binaries share.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! ```text
//!   program       configuration files, the log, the runtime and signals    (every binary)
//!   config        /etc/kontiki/config.yaml, whose keys are flags           (`kontiki config`)
//!   service       the supervisor of a machine's server and agent           (`kontiki run`)
//!   install       the binary, the configuration and the unit               (`kontiki install`, `uninstall`)
//!   local         a whole cluster as processes of one machine              (`kontiki up`, `down`, `status`)
//!   ephemeral     a cluster for tests, in the memory of one process        (`kontiki up --ephemeral`)
//!   envtest       replacements for the binaries of Go's envtest            (`kontiki envtest`)
//!   chaos         fault injection for unmodified operators                 (`kontiki chaos`)
//!   simulated     thousands of simulated nodes in one process              (`kontiki simulate`)
//!   rotate        local credentials for a new CA                           (`kontiki rotate`)
//!   restore       a cluster from a backup, or from its last server         (`kontiki restore`)
//!   upgrade       cluster-wide binary upgrades and rollbacks               (`kontiki upgrade`)
//!   data_dir      which files in a data directory are Kontiki's            (`kontiki install`, `uninstall`)
//!   volumes       local persistent volumes and their trash                 (`kontiki volume`)
//!   addon         Prometheus in the cluster                                (`kontiki addon`)
//!   kubeconfig    the user's kubeconfig, and requests as that user         (`kontiki history`, `logs`)
//!   status        current cluster health, from a server or a node          (`kontiki status`)
//!   doctor        machine diagnostics and suggested fixes                  (`kontiki doctor`)
//!   disk_reserve  space that is released when the disk is full             (`kontiki server`, `agent`)
//! ```
//!
//! The single-role binaries use only `program` and disable the `cluster` feature.

#[cfg(feature = "cluster")]
pub mod addon;
#[cfg(feature = "cluster")]
pub mod chaos;
#[cfg(all(feature = "cluster", target_os = "linux"))]
mod cni;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub mod config;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub mod data_dir;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub mod disk_reserve;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub mod doctor;
#[cfg(feature = "cluster")]
pub mod envtest;
#[cfg(feature = "cluster")]
pub mod ephemeral;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub mod install;
#[cfg(feature = "cluster")]
pub mod kubeconfig;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub mod local;
pub mod program;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub mod restore;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub mod rotate;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub mod service;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub mod simulated;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub mod status;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub mod upgrade;
#[cfg(all(feature = "cluster", target_os = "linux"))]
pub mod volumes;
