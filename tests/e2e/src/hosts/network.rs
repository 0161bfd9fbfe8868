//! Runs `kontiki` on several hosts connected by a [`Bridge`].

use std::{collections::BTreeMap, path::PathBuf, process::Command, time::Duration};

use anyhow::Context;
use harness::{
    Bridge, kontiki,
    process::{Process, log_tail, output, run},
};

use crate::hosts::cable::Cable;

/// Simulated hosts and their processes, removed on drop.
pub struct Network {
    dir: tempfile::TempDir,
    bridge: Bridge,
    running: BTreeMap<String, Process>,
    /// The links with added latency.
    pub cables: Vec<Cable>,
}

impl Network {
    /// Creates hosts, each from a name and the last octet of its address in 192.0.2.0/24.
    pub fn new(machines: &[(&str, u8)]) -> anyhow::Result<Self> {
        Self::with_delay(machines, Duration::ZERO)
    }

    /// Like [`Self::new`], with a one-way delay on each link. A packet between two hosts crosses two links.
    pub fn with_delay(machines: &[(&str, u8)], delay: Duration) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("kontiki-test-").tempdir()?;
        let (mut bridge, mut cables) = (Bridge::new()?, Vec::new());
        for &(name, number) in machines {
            if delay.is_zero() {
                bridge.add(name, number)?;
            } else {
                cables.push(bridge.add_with(name, number, || Cable::new(name, delay))?);
            }
        }
        Ok(Self { dir, bridge, running: BTreeMap::new(), cables })
    }

    /// Runs `ip` on a machine.
    pub fn ip(&self, machine: &str, arguments: &str) -> anyhow::Result<String> {
        run(&format!("ip -n {machine} {arguments}"))
    }

    /// Sets a host's link up or down.
    pub fn plug(&self, machine: &str, is_in: bool) -> anyhow::Result<()> {
        run(&format!("ip link set dev {machine} {}", if is_in { "up" } else { "down" })).map(drop)
    }

    /// Returns a path in the test directory. A host's name yields its data directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs `kontiki` on a host to completion and returns its output.
    pub fn run(&self, machine: &str, arguments: &str) -> anyhow::Result<String> {
        Ok(output(&mut self.kontiki(machine, arguments)?)?.trim().to_owned())
    }

    /// Starts `kontiki` on a machine, and leaves it running.
    pub fn start(&mut self, machine: &str, arguments: &str) -> anyhow::Result<()> {
        let child = Process::spawn(self.kontiki(machine, arguments)?, self.path(&format!("{machine}.log")))?;
        self.running.insert(machine.to_owned(), child);
        Ok(())
    }

    /// Returns the ID of a host's `kontiki` process.
    pub fn pid(&self, machine: &str) -> anyhow::Result<u32> {
        Ok(self.running.get(machine).with_context(|| format!("nothing runs on {machine}"))?.id())
    }

    /// Kills a host's `kontiki` process.
    pub fn kill(&mut self, machine: &str) -> anyhow::Result<()> {
        self.running.remove(machine).with_context(|| format!("nothing runs on {machine}"))?.kill()
    }

    /// Returns an error unless the host's process has exited.
    pub fn has_ended(&mut self, machine: &str) -> anyhow::Result<()> {
        let child = self.running.get_mut(machine).with_context(|| format!("nothing ran on {machine}"))?;
        child.has_exited()?.then_some(()).with_context(|| format!("{machine} runs"))
    }

    /// Runs kubectl with the file `kubeconfig`.
    pub fn kubectl(&self, arguments: &str) -> anyhow::Result<String> {
        let mut command = harness::kubectl(self.dir.path(), self.dir.path())?;
        Ok(output(command.arg("--request-timeout=10s").args(arguments.split(' ')))?.trim().to_owned())
    }

    fn kontiki(&self, machine: &str, arguments: &str) -> anyhow::Result<Command> {
        let mut command = Bridge::command(machine, kontiki()?);
        command.args(arguments.split(' ')).arg("--data-dir").arg(self.path(machine));
        Ok(command)
    }

    /// Prints the tail of each host's log.
    pub fn show_logs(&self) {
        for machine in self.bridge.hosts() {
            let of_up = ["servers", "agents"].map(|kind| std::fs::read_dir(self.path(machine).join(kind)));
            let of_up = of_up.into_iter().flatten().flatten().flatten().map(|entry| entry.path().join("log"));
            for file in of_up.chain([self.path(&format!("{machine}.log"))]) {
                eprintln!("{}", log_tail(&file));
            }
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.running.clear();
        for machine in self.bridge.hosts() {
            let is_node =
                self.path(machine).join("options.json").exists() && !self.path(machine).join("left").exists();
            let cleaned = if self.path(machine).join("cluster.json").exists() {
                self.run(machine, "down")
            } else if is_node {
                self.run(machine, "agent --clean-up")
            } else {
                Ok(String::new())
            };
            if let Err(error) = cleaned {
                eprintln!("removing {machine}: {error:#}");
            }
        }
    }
}

/// Resolves a name with a node's cluster DNS.
pub fn look_up(machine: &str, name: &str) -> anyhow::Result<()> {
    output(Bridge::command(machine, "busybox").args(["nslookup", "-type=a", name, "10.96.0.10"])).map(drop)
}

/// Returns the PIDs of a host's processes called `name`.
pub fn processes_named(machine: &str, name: &str) -> anyhow::Result<Vec<String>> {
    let all = run(&format!("ip netns pids {machine}"))?;
    let is_named =
        |pid: &&str| std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|has| has.trim() == name);
    Ok(all.lines().filter(is_named).map(str::to_owned).collect())
}
