//! Two hosts with private system directories, on which Kontiki can be installed.

use std::{cell::RefCell, collections::BTreeMap, fs, path::Path, process::Command};

use anyhow::{anyhow, ensure};
use harness::{
    Bridge, Need, isolate, kontiki, missing,
    process::{Process, log_tail, output, run},
};
use k8s_openapi::api::core::v1::Secret;
use operations::{http::Client, join::server::Servers, pki::Pki};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use super::steps::Steps;

/// The host of the first server, in the network namespace of the test.
pub const FIRST: &str = "first";
pub const FIRST_DIR: &str = "/var/lib/kontiki";
/// The host of a joining server or node.
pub const SECOND: &str = "second";
pub const SECOND_DIR: &str = "/var/lib/second";
/// The binary under test, at a path that the private directories cannot hide.
pub const BINARY: &str = "/run/kontiki-under-test";
/// The path of the installed binary.
pub const INSTALLED: &str = "/usr/local/bin/kontiki";

/// The hosts, each with at most one long-running process.
pub struct Fixture {
    pub steps: Steps,
    runtime: Runtime,
    running: RefCell<BTreeMap<&'static str, Process>>,
    dir: TempDir,
    _bridge: Bridge,
}

impl Fixture {
    /// Returns `None` if the test must be skipped.
    pub fn new() -> anyhow::Result<Option<Self>> {
        if missing(&[Need::Root]) {
            return Ok(None);
        }
        isolate()?;
        let resolver = fs::read("/etc/resolv.conf").unwrap_or_default();
        // This also hides systemd, so that no command manages the machine's services.
        run("mount -t tmpfs -o mode=755 tmpfs /run")?;
        run("mkdir -m 755 /run/upper /run/work")?;
        run("mount -t overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work overlay /etc")?;
        run("rm -rf /etc/kontiki /etc/resolv.conf")?;
        fs::write("/etc/resolv.conf", resolver)?;
        bind(&kontiki()?, BINARY)?;
        run("mount -t tmpfs -o mode=755 tmpfs /usr/local/bin")?;
        // On a disk below 1 GiB, servers spend no time on allocating a reserve.
        run("mount -t tmpfs -o mode=755,size=1000m tmpfs /var/lib")?;
        let (dir, mut bridge) = (tempfile::tempdir_in("/run")?, Bridge::new()?);
        bridge.add(SECOND, 2)?;
        let (steps, runtime) = (Steps::new(dir.path())?, Builder::new_current_thread().enable_all().build()?);
        Ok(Some(Self { steps, runtime, running: RefCell::default(), dir, _bridge: bridge }))
    }

    /// Like [`Self::new`], with a running first server that has [stored data](Self::store_data).
    pub fn with_server() -> anyhow::Result<Option<Self>> {
        let Some(fixture) = Self::new()? else { return Ok(None) };
        fixture.start_server()?;
        fixture.store_data()?;
        Ok(Some(fixture))
    }

    /// A `kontiki` command whose steps are observed.
    pub fn command(&self, host: &str, line: &str) -> Command {
        let mut command = if host == FIRST { Command::new(BINARY) } else { Bridge::command(host, BINARY) };
        self.steps.observe(command.args(line.split(' ')).current_dir("/"), host);
        command
    }

    /// Runs `kontiki` on the first host to completion.
    pub fn run(&self, line: &str) -> anyhow::Result<String> {
        Ok(output(&mut self.command(FIRST, line))?.trim().to_owned())
    }

    /// Starts the long-running process of a host, unless it has one.
    pub fn start(&self, host: &'static str, line: &str) -> anyhow::Result<()> {
        if !self.running.borrow().contains_key(host) {
            let process = Process::spawn(self.command(host, line), self.dir.path().join(host))?;
            self.running.borrow_mut().insert(host, process);
        }
        Ok(())
    }

    /// Kills all processes of these hosts.
    pub fn kill(&self, hosts: &[&str]) {
        self.steps.kill(hosts);
        self.running.borrow_mut().retain(|host, _| !hosts.contains(host));
    }

    /// Like [`harness::wait_for`], but fails as soon as a long-running process exits.
    pub fn wait_for<T>(&self, what: &str, mut check: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
        harness::wait_for(what, || {
            for (host, process) in self.running.borrow_mut().iter_mut() {
                if process.has_exited()? {
                    return Ok(Err(anyhow!("the process on {host} exited before {what}")));
                }
            }
            check().map(Ok)
        })?
    }

    /// Starts the first server without waiting for it.
    pub fn start_server(&self) -> anyhow::Result<()> {
        let address = Bridge::GATEWAY;
        self.start(FIRST, &format!("server --name {FIRST} --advertise {address} --data-dir {FIRST_DIR}"))
    }

    /// Waits for the first server, and stores the Secret that [`Self::check_data`] reads.
    pub fn store_data(&self) -> anyhow::Result<()> {
        self.wait_for("the cluster is bootstrapped", || {
            self.get(FIRST, "/api/v1/namespaces/kube-public/configmaps/cluster-info")?;
            self.get(FIRST, "/api/v1/namespaces/default/serviceaccounts/default")
        })?;
        self.steps.settle()?;
        let metadata = json!({"namespace": "default", "name": "data"});
        self.create::<Secret>(json!({"metadata": metadata, "data": {"key": "a2VwdA=="}}))
    }

    /// Waits until a server is ready, and checks that it can decrypt the Secret.
    pub fn check_data(&self, host: &str) -> anyhow::Result<()> {
        let secret = self.wait_for("the server serves the Secret", || {
            // A server can be ready before these last steps of its first start.
            let dir = Path::new(if host == FIRST { FIRST_DIR } else { SECOND_DIR });
            ensure!(operations::lineage::of(dir).is_some() && !dir.join("store/restored").exists());
            self.get(host, "/readyz")?;
            self.get(host, "/api/v1/namespaces/default/secrets/data")
        })?;
        ensure!(secret["data"]["key"] == "a2VwdA==", "{secret}");
        Ok(())
    }

    /// Waits until exactly these servers are members, and all of them vote.
    pub fn check_members(&self, names: &[&str]) -> anyhow::Result<()> {
        self.wait_for("the servers vote", || {
            let Servers { servers, .. } = serde_json::from_value(self.get(FIRST, "/kontiki/servers")?)?;
            let found = servers.iter().map(|server| (server.name.as_str(), server.votes));
            ensure!(found.eq(names.iter().map(|name| (*name, true))), "{servers:?}");
            Ok(())
        })
    }

    /// Creates a token, and returns the flags with which the second host joins.
    pub fn join_flags(&self, is_server: bool) -> anyhow::Result<String> {
        let role = if is_server { " --server" } else { "" };
        let token = self.run(&format!("token create --data-dir {FIRST_DIR}{role}"))?;
        Ok(format!("--join {} --token {token} --data-dir {SECOND_DIR}", Bridge::GATEWAY))
    }

    /// Starts a server on the second host, and waits until it serves and votes.
    pub fn join_server(&self, flags: &str) -> anyhow::Result<()> {
        self.start(SECOND, &format!("server --name {SECOND} {flags}"))?;
        self.check_data(SECOND)?;
        self.check_members(&[FIRST, SECOND])
    }

    /// Starts an agent on the second host, and waits until both of its certificates have been used.
    pub fn join_node(&self, name: &str, flags: &str) -> anyhow::Result<()> {
        // The node shares the machine's cgroups with those of other tests.
        let config = json!({"instance": format!("test-{}", rustix::thread::gettid().as_raw_nonzero())});
        fs::write("/run/agent.json", config.to_string())?;
        self.start(SECOND, &format!("agent --config /run/agent.json --name {name} {flags}"))?;
        self.wait_for("the node is ready", || {
            let node = self.get(FIRST, &format!("/api/v1/nodes/{name}"))?;
            let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
            ensure!(conditions.any(|one| one["type"] == "Ready" && one["status"] == "True"), "{node}");
            self.get(FIRST, &format!("/api/v1/nodes/{name}/proxy/healthz")).map(drop)
        })
    }

    /// Kills the processes of the second host, and removes its data and its node's cgroups and network.
    pub fn erase_second(&self) -> anyhow::Result<()> {
        self.kill(&[SECOND]);
        if Path::new(SECOND_DIR).join("options.json").exists() {
            output(&mut self.command(SECOND, &format!("agent --clean-up --data-dir {SECOND_DIR}")))?;
        }
        run(&format!("rm -rf {SECOND_DIR}")).map(drop)
    }

    /// Reads from the server on a host as an administrator. A body that is not JSON yields null.
    pub fn get(&self, host: &str, path: &str) -> anyhow::Result<Value> {
        self.request(&administrator()?, http::Method::GET, host, path)
    }

    /// Sends a request without a body to the server on a host.
    pub fn request(
        &self,
        client: &Client,
        method: http::Method,
        host: &str,
        path: &str,
    ) -> anyhow::Result<Value> {
        let body = self.runtime.block_on(client.request_bytes(method, &address(host), path))?;
        Ok(serde_json::from_slice(&body).unwrap_or_default())
    }

    /// Creates an object through the first server.
    pub fn create<K: client::Object>(&self, object: Value) -> anyhow::Result<()> {
        let api = self.runtime.block_on(administrator()?.objects(&address(FIRST)))?;
        Ok(self.runtime.block_on(api.create::<K>(&serde_json::from_value(object)?)).map(drop)?)
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.kill(&[FIRST]);
        if let Err(error) = self.erase_second() {
            eprintln!("removing the node: {error:#}");
        }
        for host in [FIRST, SECOND] {
            eprintln!("{}", log_tail(&self.dir.path().join(host)));
        }
    }
}

/// The current keys of the first server.
pub fn pki() -> anyhow::Result<Pki> {
    Ok(Pki::load(&Path::new(FIRST_DIR).join("pki"))?)
}

/// A client with a certificate of the current cluster CA.
pub fn administrator() -> anyhow::Result<Client> {
    Ok(Client::new(&pki()?.client_tls("test", &["system:masters"])?)?)
}

/// Makes a file available at another path without copying it.
pub fn bind(file: &Path, to: &str) -> anyhow::Result<()> {
    fs::write(to, "")?;
    output(Command::new("mount").arg("--bind").arg(file).arg(to)).map(drop)
}

/// Replaces a directory with a copy of another.
pub fn copy(from: &str, to: &str) -> anyhow::Result<()> {
    run(&format!("rm -rf {to}"))?;
    run(&format!("cp -a --sparse=always {from} {to}")).map(drop)
}

fn address(host: &str) -> String {
    format!("{}:6443", if host == FIRST { Bridge::GATEWAY } else { Bridge::address(2) })
}
