//! Sandbox namespaces, which are created on a dedicated thread and kept alive by bind mounts instead of a
//! process.
//!
//! A pod's user namespace owns its other namespaces, so the pod's root can configure the pod's network but
//! not the host. Only a single-threaded process can create a user namespace, and its ID mappings must be
//! written from outside:
//!
//! ```text
//! runtime ──starts──▶ helper: creates a user namespace, acknowledges
//!         writes the ID maps, sends the plan ──▶ becomes root in it, creates the other namespaces, acknowledges
//!         pins all namespaces, closes stdin ──▶ exits
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use nix::sched::CloneFlags;
use rustix::process::{Gid, Uid};
use rustix::thread::LinkNameSpaceType;
use serde::{Deserialize, Serialize};

use super::{files, mounts};
use crate::error::{Error, Result};

/// Where containerd pins network namespaces. The daemons of Multus, Cilium and Istio mount only this directory.
const PUBLISHED_DIR: &str = "/var/run/netns";

/// The range of host IDs for a pod's users and groups. Container ID 0 maps to `first`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ids {
    /// The host UID and GID of the pod's root user.
    pub first: u32,
    /// Number of IDs in the range.
    pub length: u32,
}

/// A pod's user namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Users {
    /// The path of the bind mount that keeps the user namespace alive.
    pub namespace: PathBuf,
    /// The host ID range.
    pub ids: Ids,
}

/// The namespaces to create for a sandbox.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Plan {
    /// The ID range for a new user namespace, if any.
    pub users: Option<Ids>,
    /// Whether to create network and UTS namespaces.
    pub network: bool,
    /// Whether to create an IPC namespace.
    pub ipc: bool,
    /// The hostname, used if `network` is set.
    pub hostname: String,
    /// The sysctls to set in the namespaces, by dotted name.
    pub sysctls: BTreeMap<String, String>,
}

/// The bind mounts that keep a sandbox's namespaces alive.
#[derive(Clone, Debug)]
pub struct Pins {
    directory: PathBuf,
}

impl Pins {
    /// Uses `directory` for the namespace bind mounts. Its name must be unique on the machine.
    pub fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    /// Returns the path of the bind mount that keeps the network namespace alive.
    pub fn network(&self) -> PathBuf {
        self.directory.join("net")
    }

    /// Also pins the network namespace where CNI plugins expect it.
    pub fn publish_network(&self) -> Result<()> {
        let directory = fs::create_dir_all(PUBLISHED_DIR).and_then(|()| fs::canonicalize(PUBLISHED_DIR));
        // `ip netns add` may later mount the directory on itself, and unmounts must then reach both copies.
        mounts::share(&directory.map_err(Error::file("creating", PUBLISHED_DIR))?)?;
        pin(&self.network(), &self.published_path())
    }

    /// Returns the path with which the network namespace is attached and detached.
    pub fn attached_network(&self) -> PathBuf {
        let published = self.published_path();
        if published.exists() { published } else { self.network() }
    }

    fn published_path(&self) -> PathBuf {
        format!("{PUBLISHED_DIR}/cni-{}", self.directory.file_name().unwrap_or_default().display()).into()
    }

    /// Returns the path of the bind mount that keeps the UTS namespace alive.
    pub fn uts(&self) -> PathBuf {
        self.directory.join("uts")
    }

    /// Returns the path of the bind mount that keeps the IPC namespace alive.
    pub fn ipc(&self) -> PathBuf {
        self.directory.join("ipc")
    }

    /// Returns the path of the bind mount that keeps the user namespace alive.
    pub fn users(&self) -> PathBuf {
        self.directory.join("user")
    }

    /// Creates and pins the namespaces in `plan`. `command` is the shim command. Blocks the calling thread.
    pub fn create(&self, plan: &Plan, command: &[String]) -> Result<()> {
        files::create_private_dir(&self.directory)?;
        if plan.flags().is_empty() && plan.sysctls.is_empty() {
            return Ok(());
        }
        let created = match plan.users {
            Some(ids) => self.create_with_users(plan, ids, command),
            None => on_own_thread(|| {
                plan.unshare_and_configure().and_then(|()| self.pin("/proc/thread-self/ns", plan))
            }),
        };
        if created.is_err() {
            self.remove()?;
        }
        created
    }

    /// Sets those of a pod's sysctls that apply to network interfaces, which must exist by now. Blocks the
    /// calling thread.
    pub fn configure_interfaces(&self, sysctls: &BTreeMap<String, String>) -> Result<()> {
        on_own_thread(|| {
            enter_network(&self.network())?;
            let mut sysctls = sysctls.iter().filter(|(name, _)| is_for_interfaces(name));
            sysctls.try_for_each(|(name, value)| set_sysctl(name, value))
        })
    }

    fn create_with_users(&self, plan: &Plan, ids: Ids, command: &[String]) -> Result<()> {
        let mut helper = super::helper(command, "make-namespaces")?
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(failed)?;
        let result = self.lead(&mut helper, plan, ids);
        // The helper exits when its stdin closes.
        drop(helper.stdin.take());
        let ended = helper.wait_with_output().map_err(failed)?;
        result.map_err(|error| match String::from_utf8_lossy(&ended.stderr).trim() {
            "" => error,
            output_text => Error::State(format!("creating the pod's user namespace: {output_text}")),
        })
    }

    fn lead(&self, helper: &mut std::process::Child, plan: &Plan, ids: Ids) -> Result<()> {
        let process = PathBuf::from(format!("/proc/{}", helper.id()));
        let (Some(input), Some(output)) = (&mut helper.stdin, &mut helper.stdout) else {
            return Err(Error::State("the helper has no pipes".into()));
        };
        let mut received = [0; 1];
        output.read_exact(&mut received).map_err(failed)?;
        for file in ["uid_map", "gid_map"] {
            let path = process.join(file);
            fs::write(&path, format!("0 {} {}", ids.first, ids.length))
                .map_err(Error::file("writing", path))?;
        }
        let mut text = serde_json::to_vec(plan).map_err(Error::parse("namespaces"))?;
        text.push(b'\n');
        input.write_all(&text).map_err(failed)?;
        output.read_exact(&mut received).map_err(failed)?;
        pin(&process.join("ns/user"), &self.users())?;
        self.pin(process.join("ns"), plan)
    }

    fn pin(&self, namespaces: impl AsRef<Path>, plan: &Plan) -> Result<()> {
        let pins = [
            ("net", plan.network, self.network()),
            ("uts", plan.network, self.uts()),
            ("ipc", plan.ipc, self.ipc()),
        ];
        let mut wanted = pins.into_iter().filter(|(_, is_own, _)| *is_own);
        wanted.try_for_each(|(kind, _, target)| pin(&namespaces.as_ref().join(kind), &target))
    }

    /// Unpins the namespaces. Each is destroyed when its last process exits.
    pub fn remove(&self) -> Result<()> {
        let published = self.published_path();
        if published.exists() {
            mounts::unmount(&published)?;
            files::remove_all(&published)?;
        }
        mounts::unmount_below(&self.directory)?;
        files::remove_all(&self.directory)
    }
}

impl Plan {
    fn flags(&self) -> CloneFlags {
        let network = if self.network {
            CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWUTS
        } else {
            CloneFlags::empty()
        };
        network | if self.ipc { CloneFlags::CLONE_NEWIPC } else { CloneFlags::empty() }
    }

    /// Moves the calling thread into new namespaces and configures them.
    fn unshare_and_configure(&self) -> Result<()> {
        nix::sched::unshare(self.flags()).map_err(Error::system("creating namespaces"))?;
        if self.network {
            rustix::system::sethostname(self.hostname.as_bytes())
                .map_err(Error::system("setting the host name"))?;
            self.set_default_sysctls();
        }
        let is_shared = |name: &&String| if name.starts_with("net.") { !self.network } else { !self.ipc };
        if let Some(name) = self.sysctls.keys().find(is_shared) {
            return Err(Error::Invalid(format!(
                "sysctl {name:?} is not allowed, because the pod shares that namespace with the host"
            )));
        }
        let mut sysctls = self.sysctls.iter().filter(|(name, _)| !is_for_interfaces(name));
        sysctls.try_for_each(|(name, value)| set_sysctl(name, value))
    }

    /// Allows unprivileged ping and low ports by default, as other runtimes do.
    fn set_default_sysctls(&self) {
        const GROUP_MAX: u32 = i32::MAX.cast_unsigned();
        // Let unprivileged processes bind low ports by default. The pod's own sysctls are applied later and
        // can override this. If the write fails, binding a low port requires a capability.
        let _ = fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0");
        if !self.sysctls.contains_key("net.ipv4.ping_group_range") {
            let last = self.users.map_or(GROUP_MAX, |ids| (ids.length - 1).min(GROUP_MAX));
            // If the kernel rejects the range, ping needs a capability. Nothing else is affected.
            let _ = fs::write("/proc/sys/net/ipv4/ping_group_range", format!("0 {last}"));
        }
    }
}

/// The entry point of the helper that creates a pod's user namespace and the namespaces that it owns. Exits
/// when stdin closes.
pub fn main() -> Result<()> {
    nix::sched::unshare(CloneFlags::CLONE_NEWUSER).map_err(Error::system("creating a user namespace"))?;
    let report = || std::io::stdout().write_all(b"+").and_then(|()| std::io::stdout().flush());
    report().map_err(failed)?;
    let mut input = BufReader::new(std::io::stdin());
    let mut text = String::new();
    input.read_line(&mut text).map_err(failed)?;
    let plan: Plan = api::json::from_str(&text).map_err(Error::parse("namespaces"))?;
    // Switch to the pod's root user, so that this user owns everything created from here on.
    rustix::thread::set_thread_groups(&[]).map_err(failed)?;
    rustix::thread::set_thread_res_gid(Gid::ROOT, Gid::ROOT, Gid::ROOT).map_err(failed)?;
    rustix::thread::set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT).map_err(failed)?;
    plan.unshare_and_configure()?;
    report().map_err(failed)?;
    input.read_to_string(&mut text).map(|_| ()).map_err(failed)
}

fn failed<E: Into<std::io::Error>>(error: E) -> Error {
    Error::system("creating the pod's user namespace")(error)
}

/// Runs `work` on a new thread, which may change its namespaces.
fn on_own_thread(work: impl FnOnce() -> Result<()> + Send) -> Result<()> {
    std::thread::scope(|scope| {
        std::thread::Builder::new()
            .spawn_scoped(scope, work)
            .map_err(Error::system("starting a thread for the pod's namespaces"))?
            .join()
            .unwrap_or_else(|_| Err(Error::State("the thread for the pod's namespaces panicked".into())))
    })
}

/// Whether a sysctl applies to network interfaces, as `net.ipv4.conf.eth0.rp_filter` does.
fn is_for_interfaces(name: &str) -> bool {
    name.starts_with("net.") && matches!(name.split('.').nth(2), Some("conf" | "neigh"))
}

fn pin(namespace: &Path, target: &Path) -> Result<()> {
    File::create(target).map_err(Error::file("creating", target))?;
    mounts::bind(namespace, target)
}

fn set_sysctl(name: &str, value: &str) -> Result<()> {
    let namespaced = ["net.", "kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];
    if !namespaced.iter().any(|prefix| name.starts_with(prefix)) || name.contains("..") || name.contains('/')
    {
        return Err(Error::Invalid(format!("sysctl {name:?} does not belong to a pod's namespaces")));
    }
    let path = PathBuf::from("/proc/sys").join(name.replace('.', "/"));
    fs::write(&path, value).map_err(Error::file("setting sysctl", path))
}

/// Moves the calling thread into a pinned network namespace.
pub fn enter_network(path: &Path) -> Result<()> {
    let namespace = File::open(path).map_err(Error::file("opening", path))?;
    rustix::thread::move_into_link_name_space(
        std::os::fd::AsFd::as_fd(&namespace),
        Some(LinkNameSpaceType::Network),
    )
    .map_err(Error::system("entering the network namespace"))
}
