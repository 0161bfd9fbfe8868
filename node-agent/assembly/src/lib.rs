//! Assembles a Linux node from the container runtime, the node agent, the pod network, cluster DNS and the
//! ingress proxy.
//!
//! **Internal to Kontiki:** this crate may change in any release.

mod agent;
mod data_format;
mod dns_process;
mod ingress_proxy;
mod join;
mod kubelet;
#[cfg(feature = "pod-logs")]
mod log_pipeline;
mod metrics;
mod options;
mod peers;
mod reachability;
mod registration;
mod remote_nodes;
mod resolver;
mod subprocess;
mod tunnel;
mod volumes;

pub use agent::{Agent, Error, MOUNT_DIRS, clean_up};
pub use data_format::check_data_format;
pub use join::{join, last_options, leave, prepare};
pub use kubelet::CrashLoopBackOff;
pub use network::pod::Encapsulation;
pub use node_agent::{
    ImageVerificationPolicy, MemorySwap, ShutdownPeriod, SwapBehavior, cpu::Policy as CpuManagerPolicy,
};
pub use options::Options;
pub use subprocess::run_subprocess;
