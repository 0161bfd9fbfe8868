//! `kontiki` on several machines, each a host of a [`Bridge`].

use std::{collections::BTreeMap, path::PathBuf, process::Command, time::Duration};

use anyhow::Context;
use harness::{
    Bridge, kontiki,
    process::{Process, log_tail, output, run},
};

use crate::hosts::cable::Cable;

/// The machines, and what runs on them until this is dropped.
pub struct Network {
    dir: tempfile::TempDir,
    bridge: Bridge,
    running: BTreeMap<String, Process>,
    /// The cables with a delay.
    pub cables: Vec<Cable>,
}

impl Network {
    /// Machines with these names, and these last bytes of their addresses in 192.0.2.0/24.
    pub fn new(machines: &[(&str, u8)]) -> anyhow::Result<Self> {
        Self::with_delay(machines, Duration::ZERO)
    }

    /// The same with a delay in each direction of each cable. A packet between two machines passes two cables.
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

    /// Pulls the cable of a machine, or plugs it in again.
    pub fn plug(&self, machine: &str, is_in: bool) -> anyhow::Result<()> {
        run(&format!("ip link set dev {machine} {}", if is_in { "up" } else { "down" })).map(drop)
    }

    /// A file or directory of the test; that with the name of a machine is its data directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs `kontiki` on a machine to its end.
    pub fn run(&self, machine: &str, arguments: &str) -> anyhow::Result<String> {
        Ok(output(&mut self.kontiki(machine, arguments)?)?.trim().to_owned())
    }

    /// Starts `kontiki` on a machine, and leaves it running.
    pub fn start(&mut self, machine: &str, arguments: &str) -> anyhow::Result<()> {
        let child = Process::spawn(self.kontiki(machine, arguments)?, self.path(&format!("{machine}.log")))?;
        self.running.insert(machine.to_owned(), child);
        Ok(())
    }

    /// Kills what runs on a machine.
    pub fn kill(&mut self, machine: &str) -> anyhow::Result<()> {
        self.running.remove(machine).with_context(|| format!("nothing runs on {machine}"))?.kill()
    }

    /// Fails unless what ran on a machine has ended.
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

    /// Prints how the log of each machine ends.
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

/// Asks the cluster DNS of a node for a name.
pub fn look_up(machine: &str, name: &str) -> anyhow::Result<()> {
    output(Bridge::command(machine, "busybox").args(["nslookup", "-type=a", name, "10.96.0.10"])).map(drop)
}

/// The ids of the processes of a machine that have this name.
pub fn processes_named(machine: &str, name: &str) -> anyhow::Result<Vec<String>> {
    let all = run(&format!("ip netns pids {machine}"))?;
    let is_named =
        |pid: &&str| std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|has| has.trim() == name);
    Ok(all.lines().filter(is_named).map(str::to_owned).collect())
}
