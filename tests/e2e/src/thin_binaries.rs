//! A cluster of the five single-role binaries, connected by mutual TLS.

use std::{fs, net::IpAddr, path::PathBuf, process::Command};

use anyhow::ensure;
use harness::{
    Bridge, build_hello, kontiki,
    process::{Process, binary, output},
    require, wait_for,
};
use operations::pki::Pki;
use serde_json::{Value, json};

const NODE: &str = "node-1";
const NODE_ADDRESS: IpAddr = IpAddr::V4(Bridge::address(1));
const STORE: &str = "https://127.0.0.1:2379";
/// The control plane runs in the test's namespace, at [`Bridge::GATEWAY`].
const API: &str = "https://192.0.2.250:6443";

#[test]
fn the_thin_binaries_run_a_deployment() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    let mut bridge = Bridge::new()?;
    bridge.add(NODE, 1)?;
    let dir = tempfile::Builder::new().prefix("kontiki-test-").tempdir()?;
    let mut roles = Roles { pki: Pki::open(&dir.path().join("pki"))?, dir, processes: Vec::new() };
    // Start the processes in reverse dependency order. Each must retry until its server is up.
    roles.start_node()?;
    roles.start_control_plane()?;
    roles.start_store()?;

    wait_for("the node is ready", || roles.kubectl("wait --for=condition=Ready --timeout=5s node/node-1"))?;
    roles.write("hello.yaml", include_str!("../../../examples/hello.yaml"))?;
    roles.kubectl("apply -f hello.yaml")?;
    roles.kubectl("-n hello rollout status deployment/hello --timeout=120s")?;
    let page = wait_for("the Service answers by name", || {
        roles.kubectl("-n hello exec deployment/hello -- wget -qO- http://hello/")
    })?;
    ensure!(page.contains("Hello from Kontiki"), "{page}");
    ensure!(roles.kubectl("-n hello logs deployment/hello")?.contains("listening on port 8080"));
    roles.kubectl("delete namespace hello --timeout=120s")?;
    for process in &mut roles.processes {
        ensure!(!process.has_exited()?, "a process has exited: {}", process.log_tail());
    }
    Ok(())
}

/// The processes and their files.
struct Roles {
    dir: tempfile::TempDir,
    pki: Pki,
    processes: Vec<Process>,
}

impl Roles {
    fn start_store(&mut self) -> anyhow::Result<()> {
        let issued = self.pki.store_member("store", &[[127, 0, 0, 1].into()])?;
        let [certificate, key] = self.write_keys("store", &issued.certificate, &issued.key)?;
        let mut command = Command::new(binary("kontiki-store")?);
        command.args(["--listen-client-urls", STORE, "--advertise-client-urls", STORE]);
        command.arg("--cert-file").arg(certificate).arg("--key-file").arg(key).arg("--client-cert-auth");
        command.arg("--trusted-ca-file").arg(self.write("store-ca.crt", self.pki.store_ca())?);
        command.arg("--data-dir").arg(self.path("store"));
        self.processes.push(Process::spawn(command, self.path("store.log"))?);
        Ok(())
    }

    fn start_control_plane(&mut self) -> anyhow::Result<()> {
        self.write("kubeconfig", &self.pki.admin_kubeconfig(&[("thin".into(), API.into())])?)?;
        for (role, user) in
            [("scheduler", "system:kube-scheduler"), ("controllers", "system:kube-controller-manager")]
        {
            let issued = self.pki.client(user, &[])?;
            let [certificate, key] = self.write_keys(role, &issued.certificate, &issued.key)?;
            let config = json!({"name": role, "servers": [API], "ca": self.path("pki/ca.crt"), "certificate": certificate, "key": key});
            self.start(role, Command::new(binary(&format!("kontiki-{role}"))?), &config)?;
        }
        let config = json!({
            "dataDir": self.path("apiserver"), "pkiDir": self.path("pki"), "etcdServers": [STORE],
            "listen": "0.0.0.0:6443", "advertise": Bridge::GATEWAY,
        });
        self.start("apiserver", Command::new(binary("kontiki-apiserver")?), &config)
    }

    fn start_node(&mut self) -> anyhow::Result<()> {
        build_hello(&kontiki()?, &self.path("images"), 1)?;
        let issued = self.pki.client(&api::identity::node_user(NODE), &["system:nodes"])?;
        let client = self.write_keys("node-client", &issued.certificate, &issued.key)?;
        let issued = self.pki.node_server(NODE, NODE_ADDRESS)?;
        let server = self.write_keys("node-server", &issued.certificate, &issued.key)?;
        // The node shares the cgroups and the disk of the real machine, which may be nearly full.
        let config = json!({
            "name": NODE, "address": NODE_ADDRESS, "dataDir": self.path("node"), "servers": [API], "ca": self.path("pki/ca.crt"),
            "clientCertificate": client[0], "clientKey": client[1], "serverCertificate": server[0], "serverKey": server[1],
            "imageDirs": [self.path("images")], "instance": format!("test-{}-thin", std::process::id()), "evictionHard": {},
        });
        self.start("node", Bridge::command(NODE, binary("kontiki-node")?), &config)
    }

    fn start(&mut self, role: &str, mut command: Command, config: &Value) -> anyhow::Result<()> {
        command.arg("--config").arg(self.write(&format!("{role}.json"), &config.to_string())?);
        self.processes.push(Process::spawn(command, self.path(&format!("{role}.log")))?);
        Ok(())
    }

    fn kubectl(&self, line: &str) -> anyhow::Result<String> {
        let dir = self.dir.path();
        output(
            harness::kubectl(dir, dir)?.current_dir(dir).arg("--request-timeout=60s").args(line.split(' ')),
        )
    }

    fn write_keys(&self, name: &str, certificate: &str, key: &str) -> anyhow::Result<[PathBuf; 2]> {
        Ok([self.write(&format!("{name}.crt"), certificate)?, self.write(&format!("{name}.key"), key)?])
    }

    fn write(&self, name: &str, text: &str) -> anyhow::Result<PathBuf> {
        fs::write(self.path(name), text)?;
        Ok(self.path(name))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

impl Drop for Roles {
    fn drop(&mut self) {
        for process in self.processes.drain(..) {
            eprintln!("{}", process.log_tail());
        }
        // Containers and cluster DNS outlive the agent.
        let cleaned = kontiki().and_then(|kontiki| {
            output(
                Bridge::command(NODE, kontiki)
                    .args(["agent", "--clean-up", "--config"])
                    .arg(self.path("node.json")),
            )
        });
        if let Err(error) = cleaned {
            eprintln!("cleaning up the node: {error:#}");
        }
    }
}
