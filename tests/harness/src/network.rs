//! A private network for each test, and hosts on it.

use std::{
    cell::OnceCell,
    env,
    ffi::OsStr,
    fs::{self, File},
    net::Ipv4Addr,
    process::Command,
};

use anyhow::Context;
use nix::sched::{CloneFlags, unshare};

use crate::{is_root, process::run};

/// Directories in which nodes create fixed paths: network namespaces, `/var/lib/kubelet` and `/var/log/pods`.
const PRIVATE_DIRS: [&str; 3] = ["/run/netns", "/var/lib", "/var/log"];

thread_local! {
    /// Set once the thread is isolated. Without root, holds the file lock that serializes tests instead of
    /// using namespaces.
    static ISOLATED: OnceCell<Option<File>> = const { OnceCell::new() };
}

/// Moves this thread into new network and mount namespaces, so that its ports, links, firewall rules and
/// mounts cannot collide with those of other tests. Further calls do nothing. Cgroups remain shared, so their
/// names must be unique.
///
/// Only threads and processes that start afterwards inherit the namespaces: call this before creating a tokio
/// runtime. Without root there are no namespaces, and the callers in one test binary run one at a time
/// instead.
pub fn isolate() -> anyhow::Result<()> {
    if ISOLATED.with(|isolated| isolated.get().is_some()) {
        return Ok(());
    }
    let lock = if is_root() {
        enter_namespaces()?;
        None
    } else {
        let file = File::open(env::current_exe()?)?;
        file.lock()?;
        Some(file)
    };
    ISOLATED.with(|isolated| _ = isolated.set(lock));
    Ok(())
}

fn enter_namespaces() -> anyhow::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS).context("creating namespaces")?;
    // No mount propagates to the machine, but mounts still propagate between a node and its containers.
    run("mount --make-rslave /")?;
    run("mount --make-rshared /")?;
    // Do not mount over a directory that contains files needed by the test. Some CI systems keep their
    // workspace in /var/lib.
    let needed = [env::current_exe()?, env::current_dir()?, env::temp_dir()];
    for dir in PRIVATE_DIRS.iter().filter(|dir| !needed.iter().any(|path| path.starts_with(dir))) {
        fs::create_dir_all(dir)?;
        run(&format!("mount -t tmpfs -o mode=755 tmpfs {dir}"))?;
    }
    run("ip link set lo up").map(drop)
}

/// A bridge in the test's network namespace that connects hosts in 192.0.2.0/24. Each host is a network
/// namespace. The bridge and hosts are removed on drop.
pub struct Bridge {
    hosts: Vec<String>,
}

impl Bridge {
    /// The address of the bridge, at which the hosts reach the test.
    pub const GATEWAY: Ipv4Addr = Self::address(250);

    /// Isolates the thread and creates a bridge without hosts. Needs root.
    pub fn new() -> anyhow::Result<Self> {
        isolate()?;
        // Set a fixed MAC address. Otherwise the bridge's address changes as ports are added or removed.
        run("ip link add switch address 02:00:00:00:00:fa up type bridge")?;
        run(&format!("ip addr add {}/24 dev switch", Self::GATEWAY))?;
        Ok(Self { hosts: Vec::new() })
    }

    /// The address of the host with this number.
    pub const fn address(number: u8) -> Ipv4Addr {
        Ipv4Addr::new(192, 0, 2, number)
    }

    /// A command that runs on a host.
    pub fn command(host: &str, program: impl AsRef<OsStr>) -> Command {
        // Use `nsenter`, because `ip netns exec` would hide the cgroup mounts.
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{host}")).arg(program);
        command
    }

    /// Adds a host that is connected by a veth pair.
    pub fn add(&mut self, host: &str, number: u8) -> anyhow::Result<()> {
        let veth = format!("ip link add name {host} type veth peer name eth0 netns {host}");
        self.add_with(host, number, || run(&veth).map(drop))
    }

    /// Adds a host. `connect` must create `eth0` on the host and a peer interface, named after the host, in
    /// the test's namespace.
    pub fn add_with<T>(
        &mut self,
        host: &str,
        number: u8,
        connect: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        run(&format!("ip netns add {host}"))?;
        self.hosts.push(host.to_owned());
        let link = connect()?;
        run(&format!("ip link set dev {host} master switch up"))?;
        run(&format!("ip -n {host} addr add {}/24 dev eth0", Self::address(number)))?;
        run(&format!("ip -n {host} link set lo up"))?;
        run(&format!("ip -n {host} link set eth0 up"))?;
        run(&format!("ip -n {host} route add default via {}", Self::GATEWAY))?;
        Ok(link)
    }

    /// The names of the hosts.
    pub fn hosts(&self) -> &[String] {
        &self.hosts
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        for host in &self.hosts {
            // Delete the link explicitly: the kernel removes a namespace's links asynchronously, and the next
            // bridge reuses their names.
            let _absent = run(&format!("ip link del dev {host}"));
            let _absent = run(&format!("ip netns del {host}"));
        }
        let _absent = run("ip link del switch");
    }
}
