//! Machines as network namespaces on one bridge. The bridge is in a namespace too, so the real machine sees nothing of them.

use std::{
    collections::BTreeMap,
    fs::File,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, ensure};
use harness::{kontiki, program};
use parking_lot::{Mutex, MutexGuard};

use crate::hosts::cable::Cable;

/// The namespace of the bridge, in which people sit.
const DESK: &str = "desk";

/// Namespaces are named after the process, so it can have only one network at a time.
static EXCLUSIVE: Mutex<()> = Mutex::new(());

/// The machines, and what runs on them until this is dropped.
pub struct Network {
    dir: tempfile::TempDir,
    machines: Vec<String>,
    running: BTreeMap<String, Child>,
    /// The cables with a delay.
    pub cables: Vec<Cable>,
    _exclusive: MutexGuard<'static, ()>,
}

impl Network {
    /// Machines with these names, and these last bytes of their addresses in 192.0.2.0/24.
    pub fn new(machines: &[(&str, u8)]) -> anyhow::Result<Self> {
        Self::with_delay(machines, Duration::ZERO)
    }

    /// The same with a delay in each direction of each cable. A packet between two machines passes two cables.
    pub fn with_delay(machines: &[(&str, u8)], delay: Duration) -> anyhow::Result<Self> {
        let _exclusive = EXCLUSIVE.lock();
        let dir = tempfile::Builder::new().prefix("kontiki-test-").tempdir()?;
        let mut network =
            Self { dir, machines: Vec::new(), running: BTreeMap::new(), cables: Vec::new(), _exclusive };
        network.add(DESK)?;
        network.ip(DESK, "link add switch type bridge")?;
        // A bridge without an address of its own changes it as ports come and go.
        network.ip(DESK, "link set switch address 02:00:00:00:00:fa up")?;
        network.ip(DESK, "addr add 192.0.2.250/24 dev switch")?;
        for (name, host) in machines {
            network.add(name)?;
            if delay.is_zero() {
                network.ip(
                    DESK,
                    &format!("link add name {name} type veth peer name eth0 netns {}", namespace(name)),
                )?;
            } else {
                network
                    .cables
                    .push(Cable::new([(&namespace(DESK), name), (&namespace(name), "eth0")], delay)?);
            }
            network.ip(DESK, &format!("link set dev {name} master switch up"))?;
            network.ip(name, &format!("addr add 192.0.2.{host}/24 dev eth0"))?;
            network.ip(name, "link set eth0 up")?;
            network.ip(name, "route add default via 192.0.2.250")?;
        }
        Ok(network)
    }

    fn add(&mut self, machine: &str) -> anyhow::Result<()> {
        output(Command::new("ip").args(["netns", "add", &namespace(machine)]))?;
        self.machines.push(machine.to_owned());
        self.ip(machine, "link set lo up").map(drop)
    }

    /// Runs `ip` on a machine.
    pub fn ip(&self, machine: &str, arguments: &str) -> anyhow::Result<String> {
        output(Command::new("ip").args(["-n", &namespace(machine)]).args(arguments.split(' ')))
    }

    /// Pulls the cable of a machine, or plugs it in again.
    pub fn plug(&self, machine: &str, is_in: bool) -> anyhow::Result<()> {
        self.ip(DESK, &format!("link set dev {machine} {}", if is_in { "up" } else { "down" })).map(drop)
    }

    /// A file or directory of the test; that with the name of a machine is its data directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs `kontiki` on a machine to its end.
    pub fn run(&self, machine: &str, arguments: &str) -> anyhow::Result<String> {
        output(&mut self.kontiki(machine, arguments)?)
    }

    /// Starts `kontiki` on a machine, and leaves it running.
    pub fn start(&mut self, machine: &str, arguments: &str) -> anyhow::Result<()> {
        let log = File::options().create(true).append(true).open(self.path(&format!("{machine}.log")))?;
        let child = self.kontiki(machine, arguments)?.stdout(log.try_clone()?).stderr(log).spawn()?;
        self.running.insert(machine.to_owned(), child);
        Ok(())
    }

    /// Kills what runs on a machine.
    pub fn kill(&mut self, machine: &str) -> anyhow::Result<()> {
        let mut child = self.running.remove(machine).with_context(|| format!("nothing runs on {machine}"))?;
        child.kill()?;
        Ok(child.wait().map(drop)?)
    }

    /// Fails unless what ran on a machine has ended.
    pub fn has_ended(&mut self, machine: &str) -> anyhow::Result<()> {
        let child = self.running.get_mut(machine).with_context(|| format!("nothing ran on {machine}"))?;
        child.try_wait()?.map(drop).with_context(|| format!("{machine} runs"))
    }

    /// Runs kubectl with the file `kubeconfig`.
    pub fn kubectl(&self, arguments: &str) -> anyhow::Result<String> {
        let mut command = on(DESK, &program("kubectl").context("kubectl is not installed")?);
        command.env("KUBECONFIG", self.path("kubeconfig")).env("HOME", self.dir.path());
        output(command.arg("--request-timeout=10s").args(arguments.split(' ')))
    }

    fn kontiki(&self, machine: &str, arguments: &str) -> anyhow::Result<Command> {
        let mut command = on(machine, &kontiki()?);
        command.args(arguments.split(' ')).arg("--data-dir").arg(self.path(machine));
        Ok(command)
    }

    /// Prints how the log of each machine ends.
    pub fn show_logs(&self) {
        for machine in &self.machines {
            let of_up = ["servers", "agents"].map(|kind| std::fs::read_dir(self.path(machine).join(kind)));
            let of_up = of_up.into_iter().flatten().flatten().flatten().map(|entry| entry.path().join("log"));
            for file in of_up.chain([self.path(&format!("{machine}.log"))]) {
                let Ok(log) = std::fs::read_to_string(&file) else { continue };
                let lines: Vec<&str> = log.lines().collect();
                eprintln!("--- {}\n{}", file.display(), lines[lines.len().saturating_sub(40)..].join("\n"));
            }
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            // It may have ended by itself.
            let _ = child.kill().and_then(|()| child.wait());
        }
        for machine in &self.machines {
            let is_node =
                self.path(machine).join("options.json").exists() && !self.path(machine).join("left").exists();
            let cleaned = if self.path(machine).join("cluster.json").exists() {
                self.run(machine, "down")
            } else if is_node {
                self.run(machine, "agent --clean-up")
            } else {
                Ok(String::new())
            };
            let deleted = output(Command::new("ip").args(["netns", "del", &namespace(machine)]));
            if let Err(error) = cleaned.and(deleted) {
                eprintln!("removing {machine}: {error:#}");
            }
        }
    }
}

/// A name that no other test on the real machine has.
pub fn namespace(machine: &str) -> String {
    format!("kontiki-test-{}-{machine}", std::process::id())
}

/// Asks the cluster DNS of a node for a name.
pub fn look_up(machine: &str, name: &str) -> anyhow::Result<()> {
    output(on(machine, Path::new("busybox")).args(["nslookup", "-type=a", name, "10.96.0.10"])).map(drop)
}

/// The ids of the processes of a machine that have this name.
pub fn processes_named(machine: &str, name: &str) -> anyhow::Result<Vec<String>> {
    let all = output(Command::new("ip").args(["netns", "pids", &namespace(machine)]))?;
    let is_named =
        |pid: &&str| std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|has| has.trim() == name);
    Ok(all.lines().filter(is_named).map(str::to_owned).collect())
}

/// `ip netns exec` would also hide the control groups.
fn on(machine: &str, program: &Path) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{}", namespace(machine))).arg(program).stdin(Stdio::null());
    command
}

/// What a command prints, or an error with what it complains about.
pub fn output(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().with_context(|| format!("running {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
