//! Machine installation and administration.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! ```text
//!   config        /etc/kontiki/config.yaml, whose keys are flags           (`kontiki config`)
//!   service       the supervisor of a machine's server and agent           (`kontiki run`)
//!   install       the binary, the configuration and the unit               (`kontiki install`, `uninstall`)
//!   local         a whole cluster as processes of one machine              (`kontiki up`, `down`, `status`)
//!   simulated     thousands of simulated nodes in one process              (`kontiki simulate`)
//!   rotate        local credentials for a new CA                           (`kontiki rotate`)
//!   restore       a cluster from a backup, or from its last server         (`kontiki restore`)
//!   upgrade       cluster-wide binary upgrades and rollbacks               (`kontiki upgrade`)
//!   data_dir      which files in a data directory are Kontiki's            (`kontiki install`, `uninstall`)
//!   volumes       local persistent volumes and their trash                 (`kontiki volume`)
//!   addon         Prometheus in the cluster                                (`kontiki addon`)
//!   target        the order in which commands look for their cluster       (most commands)
//!   kubeconfig    the user's kubeconfig, and requests as that user         (`kontiki history`, `logs`)
//!   status        current cluster health, from a server or a node          (`kontiki status`)
//!   doctor        machine diagnostics and suggested fixes                  (`kontiki doctor`)
//!   disk_reserve  space that is released when the disk is full             (`kontiki server`, `agent`)
//! ```

pub mod addon;
#[cfg(target_os = "linux")]
mod cni;
#[cfg(target_os = "linux")]
pub mod config;
#[cfg(target_os = "linux")]
pub mod data_dir;
#[cfg(target_os = "linux")]
pub mod disk_reserve;
#[cfg(target_os = "linux")]
pub mod doctor;
#[cfg(target_os = "linux")]
pub mod install;
pub mod kubeconfig;
#[cfg(target_os = "linux")]
pub mod local;
#[cfg(target_os = "linux")]
pub mod restore;
#[cfg(target_os = "linux")]
pub mod rotate;
#[cfg(target_os = "linux")]
pub mod service;
#[cfg(target_os = "linux")]
pub mod simulated;
#[cfg(target_os = "linux")]
pub mod status;
pub mod target;
#[cfg(target_os = "linux")]
pub mod upgrade;
#[cfg(target_os = "linux")]
pub mod volumes;
