//! Preflight checks for installation.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
};

use super::{Error, PreflightError};
use crate::{
    config::{Config, Role},
    service::{self, STORE_ADDRESS},
};

/// The `PATH` of systemd services, which can differ from that of the user's shell.
pub(crate) const SERVICE_PATH: [&str; 6] =
    ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];
/// The binaries that a node requires, and the packages that provide them.
pub(crate) const NODE_BINARIES: [(&str, &str); 2] =
    [("nft", "nftables"), ("ip", "iproute2 (iproute on Fedora and RHEL)")];

/// Fails unless the effective user is root.
pub fn require_root() -> Result<(), Error> {
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    Err(Error::NotRoot)
}

/// Runs the preflight checks for this configuration and reports all failures.
pub fn check(config: &Config) -> Result<(), Error> {
    require_root()?;
    if !has_systemd() {
        return Err(Error::NoSystemd);
    }
    check_without_systemd(config)
}

/// Whether systemd manages this machine.
pub fn has_systemd() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// The part of [`check`] that applies under any service manager.
pub(crate) fn check_without_systemd(config: &Config) -> Result<(), Error> {
    let maps = operations::files::read(Path::new("/proc/self/maps"))?;
    let preload = std::env::var("LD_PRELOAD").unwrap_or_default();
    let mut faults = super::libraries::replaceable(&String::from_utf8_lossy(&maps), &preload);
    if config.has(Role::Agent) {
        for (binary, package) in NODE_BINARIES {
            if !has_binary(binary) {
                faults.push(PreflightError::MissingBinary { binary, package });
            }
        }
    }
    // Unlike the server's other files, this one is not read at startup, which would reveal the problem.
    if let Some(path) = config.text("backup-s3-ca-file").map(PathBuf::from)
        && config.has(Role::Server)
        && path.exists()
        && !service::settings::server_has_access(config, "-r", &path)
    {
        faults.push(PreflightError::Unreadable(path));
    }
    for (port, purpose) in taken_ports(config) {
        faults.push(PreflightError::PortInUse { port, purpose });
    }
    if faults.is_empty() {
        return Ok(());
    }
    Err(Error::Preflight(faults))
}

/// Whether a binary is in the service's `PATH`.
pub(crate) fn has_binary(binary: &str) -> bool {
    SERVICE_PATH.iter().any(|dir| Path::new(dir).join(binary).exists())
}

/// Returns the ports that the server or agent needs in order to start but that other processes are using,
/// each with its purpose. A server or agent that is already running is not checked.
pub(crate) fn taken_ports(config: &Config) -> Vec<(u16, &'static str)> {
    let is_taken = |address: &SocketAddr| {
        TcpListener::bind(address).is_err_and(|why| why.kind() == std::io::ErrorKind::AddrInUse)
    };
    let stopped = config.roles().into_iter().filter(|role| service::pid(*role).is_none());
    let listeners = stopped.flat_map(|role| listeners(config, role));
    listeners.filter(|(address, _)| is_taken(address)).map(|(address, what)| (address.port(), what)).collect()
}

fn listeners(config: &Config, role: Role) -> Vec<(SocketAddr, &'static str)> {
    let any = |port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
    let given = |key| config.text(key).and_then(|text| text.parse::<SocketAddr>().ok());
    let store = given("listen-etcd").or(STORE_ADDRESS.parse().ok());
    match role {
        Role::Agent => vec![(any(node::Options::default().port), "the node agent")],
        Role::Server => [
            (given("listen").unwrap_or(any(config.api_port())), "the API (--listen)"),
            (given("listen-peer").unwrap_or(any(2380)), "the other servers (--listen-peer)"),
        ]
        .into_iter()
        .chain(store.map(|address| (address, "the etcd API (--listen-etcd)")))
        .collect(),
    }
}
