//! Runtime configuration. The names of all resources outside the runtime's own directories derive from it, so
//! several runtimes can share a machine.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

/// HTTP proxy settings. If neither URL is set, the `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` environment
/// variables apply.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Proxies {
    /// URL of the proxy for plain HTTP.
    pub http: Option<String>,
    /// URL of the proxy for HTTPS.
    pub https: Option<String>,
    /// Domains, addresses and CIDRs that are reached directly, as in `NO_PROXY`.
    pub exceptions: Vec<String>,
}

/// Omits the URLs, which may contain passwords.
impl std::fmt::Debug for Proxies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Proxies").field("exceptions", &self.exceptions).finish_non_exhaustive()
    }
}

/// Configuration of [`crate::Server`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Options {
    /// The directory for persistent state: images, and sandbox and container records.
    pub root: PathBuf,
    /// The directory for state that need not survive a reboot: control sockets and pinned namespaces.
    /// Preferably on tmpfs.
    pub run_dir: PathBuf,
    /// The path of the CRI socket.
    pub socket: PathBuf,
    /// Directories whose archives (`*.tar`, `*.tar.gz`, `*.tgz`) are imported when the server starts.
    #[serde(default)]
    pub image_dirs: Vec<PathBuf>,
    /// Directories of CDI spec files. If several define the same device, the last takes precedence.
    #[serde(default = "default_cdi_spec_dirs")]
    pub cdi_spec_dirs: Vec<PathBuf>,
    /// The absolute path of the parent cgroup for shims, and for pods whose `cgroup_parent` is empty. Must be
    /// unique among the runtimes on a machine.
    pub cgroup_parent: String,
    /// The command that starts a shim, for example `["/usr/bin/kontiki", "shim"]`.
    pub shim_command: Vec<String>,
    /// The listen address of the exec, attach and port-forward server. Must be loopback. Defaults to an
    /// ephemeral port.
    #[serde(default = "default_streaming_address")]
    pub streaming_address: SocketAddr,
    /// The pod network settings. Host-network pods do not depend on them.
    pub network: network::pod::Options,
    /// Candidate paths of the k3s-style `registries.yaml`. The first file that exists is read for each pull.
    #[serde(default)]
    pub registries_files: Vec<PathBuf>,
    /// The proxies for image pulls.
    #[serde(default)]
    pub proxies: Proxies,
}

fn default_cdi_spec_dirs() -> Vec<PathBuf> {
    vec!["/etc/cdi".into(), "/var/run/cdi".into()]
}

fn default_streaming_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

impl Options {
    /// Returns the default layout within `dir`. `name` (letters, digits and dashes) must be unique on the
    /// machine, and is used for the cgroup and the nftables table. See [`Self::shim_command`] for the last
    /// argument.
    pub fn in_dir(dir: &Path, name: &str, shim_command: Vec<String>) -> Self {
        let root = dir.join("runtime");
        Self {
            run_dir: dir.join("run"),
            socket: dir.join("run/cri.sock"),
            image_dirs: vec![dir.join("images")],
            cdi_spec_dirs: default_cdi_spec_dirs().into_iter().chain([dir.join("cdi")]).collect(),
            cgroup_parent: format!("/kontiki-{name}"),
            shim_command,
            streaming_address: default_streaming_address(),
            network: network::pod::Options::new(name, root.join("network")),
            proxies: Proxies::default(),
            registries_files: vec![dir.join("registries.yaml")],
            root,
        }
    }

    /// Adds pod CIDRs that are known before the node is registered.
    #[must_use]
    pub fn with_pod_cidrs(mut self, cidrs: Vec<IpNet>) -> Self {
        self.network.pod_cidrs = cidrs;
        self
    }

    /// Validates the options. The error names the invalid field.
    pub fn validate(&self) -> Result<()> {
        if self.shim_command.is_empty() {
            return Err(Error::Invalid("shim_command is empty: no binary to start shims with".into()));
        }
        let parent = &self.cgroup_parent;
        if !parent.starts_with('/') || parent.len() < 2 || parent.split('/').any(|part| part == "..") {
            return Err(Error::Invalid(format!("cgroup_parent {parent:?} is not an absolute cgroup path")));
        }
        if !self.streaming_address.ip().is_loopback() {
            return Err(Error::Invalid(format!(
                "streaming_address {} is not loopback; streaming URLs are protected only by a token",
                self.streaming_address
            )));
        }
        for (name, path) in [("root", &self.root), ("run_dir", &self.run_dir), ("socket", &self.socket)] {
            if !path.is_absolute() {
                return Err(Error::Invalid(format!("{name} {} is not an absolute path", path.display())));
            }
        }
        self.network.validate().map_err(Error::Network)
    }
}
