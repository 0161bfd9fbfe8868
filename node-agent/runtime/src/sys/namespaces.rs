//! A sandbox's namespaces: created on a thread of their own, kept alive by bind mounts instead of a process.
//!
//! If the pod has a user namespace, that one owns its other namespaces: who is root inside may change the pod's network, and nothing else. Only
//! a process without threads can make such users, and only somebody outside can say which ids of the host they have:
//!
//! ```text
//! runtime ──starts──▶ helper: makes a user namespace, says so
//!         writes its ids, sends the plan ──▶ becomes root in it, makes the other namespaces, says so
//!         pins all of them, hangs up ──▶ ends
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

/// Ids of the host that a pod's users and groups have: number 0 inside is `first` outside, and so on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ids {
    /// The one that is root inside.
    pub first: u32,
    /// How many there are.
    pub length: u32,
}

/// Users of a pod that are not the host's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Users {
    /// Where their namespace is pinned.
    pub namespace: PathBuf,
    /// Who they are on the host.
    pub ids: Ids,
}

/// What a sandbox's namespaces must look like.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Plan {
    /// Own users, if the pod does not have the host's.
    pub users: Option<Ids>,
    /// Own network namespace, and with it an own host name.
    pub network: bool,
    /// Own System V and POSIX message queues.
    pub ipc: bool,
    /// Host name inside, when `network`.
    pub hostname: String,
    /// Kernel settings of these namespaces, dotted name to value.
    pub sysctls: BTreeMap<String, String>,
}

/// Where the namespaces of one sandbox are pinned.
#[derive(Clone, Debug)]
pub struct Pins {
    directory: PathBuf,
}

impl Pins {
    /// The pins of a sandbox are files in this directory.
    pub fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    /// The pinned network namespace.
    pub fn network(&self) -> PathBuf {
        self.directory.join("net")
    }

    /// The pinned host name namespace.
    pub fn uts(&self) -> PathBuf {
        self.directory.join("uts")
    }

    /// The pinned IPC namespace.
    pub fn ipc(&self) -> PathBuf {
        self.directory.join("ipc")
    }

    /// The pinned user namespace.
    pub fn users(&self) -> PathBuf {
        self.directory.join("user")
    }

    /// Creates and pins what `plan` asks for. `command` becomes a shim. Blocking: call it off the async threads.
    pub fn create(&self, plan: &Plan, command: &[String]) -> Result<()> {
        files::create_private_dir(&self.directory)?;
        if plan.flags().is_empty() && plan.sysctls.is_empty() {
            return Ok(());
        }
        let created = match plan.users {
            Some(ids) => self.create_with_users(plan, ids, command),
            None => std::thread::scope(|scope| {
                let made = scope.spawn(|| plan.make().and_then(|()| self.pin("/proc/thread-self/ns", plan)));
                made.join().unwrap_or_else(|_| {
                    Err(Error::State("the thread that made the namespaces panicked".into()))
                })
            }),
        };
        if created.is_err() {
            self.remove()?;
        }
        created
    }

    fn create_with_users(&self, plan: &Plan, ids: Ids, command: &[String]) -> Result<()> {
        let mut helper = super::helper(command, "make-namespaces")?
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(failed)?;
        let made = self.lead(&mut helper, plan, ids);
        // It ends when nobody talks to it any more.
        drop(helper.stdin.take());
        let ended = helper.wait_with_output().map_err(failed)?;
        made.map_err(|error| match String::from_utf8_lossy(&ended.stderr).trim() {
            "" => error,
            said => Error::State(format!("making users for a pod: {said}")),
        })
    }

    fn lead(&self, helper: &mut std::process::Child, plan: &Plan, ids: Ids) -> Result<()> {
        let process = PathBuf::from(format!("/proc/{}", helper.id()));
        let (Some(input), Some(output)) = (&mut helper.stdin, &mut helper.stdout) else {
            return Err(Error::State("the helper has no pipes".into()));
        };
        let mut heard = [0; 1];
        output.read_exact(&mut heard).map_err(failed)?;
        for file in ["uid_map", "gid_map"] {
            let path = process.join(file);
            fs::write(&path, format!("0 {} {}", ids.first, ids.length))
                .map_err(Error::file("writing", path))?;
        }
        let mut text = serde_json::to_vec(plan).map_err(Error::parse("namespaces"))?;
        text.push(b'\n');
        input.write_all(&text).map_err(failed)?;
        output.read_exact(&mut heard).map_err(failed)?;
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

    /// Releases the namespaces; they end with their last process.
    pub fn remove(&self) -> Result<()> {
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

    /// Makes them for this thread.
    fn make(&self) -> Result<()> {
        nix::sched::unshare(self.flags()).map_err(Error::system("creating namespaces"))?;
        if self.network {
            rustix::system::sethostname(self.hostname.as_bytes())
                .map_err(Error::system("setting the host name"))?;
            self.set_default_sysctls();
        }
        let is_shared = |name: &&String| if name.starts_with("net.") { !self.network } else { !self.ipc };
        if let Some(name) = self.sysctls.keys().find(is_shared) {
            return Err(Error::Invalid(format!(
                "sysctl {name:?} would be the host's, whose namespace the pod has"
            )));
        }
        self.sysctls.iter().try_for_each(|(name, value)| set_sysctl(name, value))
    }

    /// Containers may ping and bind low ports without privileges, as on other runtimes, unless the pod says otherwise.
    fn set_default_sysctls(&self) {
        const GROUP_MAX: u32 = i32::MAX.cast_unsigned();
        // The pod's own sysctls are applied afterwards. If the write fails, low ports need a capability.
        let _ = fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0");
        if !self.sysctls.contains_key("net.ipv4.ping_group_range") {
            let last = self.users.map_or(GROUP_MAX, |ids| (ids.length - 1).min(GROUP_MAX));
            // Kernels without user namespaces for this range refuse; ping then needs a capability, nothing else breaks.
            let _ = fs::write("/proc/sys/net/ipv4/ping_group_range", format!("0 {last}"));
        }
    }
}

/// The helper that makes a pod's users and what belongs to them. It ends when its input does.
pub fn main() -> Result<()> {
    nix::sched::unshare(CloneFlags::CLONE_NEWUSER).map_err(Error::system("making a user namespace"))?;
    let say = || std::io::stdout().write_all(b"+").and_then(|()| std::io::stdout().flush());
    say().map_err(failed)?;
    let mut input = BufReader::new(std::io::stdin());
    let mut text = String::new();
    input.read_line(&mut text).map_err(failed)?;
    let plan: Plan = serde_json::from_str(&text).map_err(Error::parse("namespaces"))?;
    // What is made from here on belongs to the pod's root.
    rustix::thread::set_thread_groups(&[]).map_err(failed)?;
    rustix::thread::set_thread_res_gid(Gid::ROOT, Gid::ROOT, Gid::ROOT).map_err(failed)?;
    rustix::thread::set_thread_res_uid(Uid::ROOT, Uid::ROOT, Uid::ROOT).map_err(failed)?;
    plan.make()?;
    say().map_err(failed)?;
    input.read_to_string(&mut text).map(|_| ()).map_err(failed)
}

fn failed<E: Into<std::io::Error>>(error: E) -> Error {
    Error::system("making users for a pod")(error)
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
