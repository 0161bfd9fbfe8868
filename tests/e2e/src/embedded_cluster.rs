//! The life cycle of an embedded cluster, as `docs/embedded-cluster.md` describes it.

use std::{collections::BTreeMap, fs, net::IpAddr, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use harness::{
    WAIT_TIMEOUT, isolate,
    process::{Process, binary, free_ports, output, run, signal},
    require, wait_for, wait_until,
};
use kontiki::{CancellationToken, ControlPlane, Peer, Replicas};
use operations::join::tokens::Role;
use rustix::process::Signal;
use serde_json::{Value, json};

const NAMES: [&str; 3] = ["a", "b", "c"];
const SECRET: &str = "0123456789abcdef0123456789abcdef";
const TENANTS: &str = "/apis/example.com/v1/namespaces/default/tenants";
const TENANTS_V2: &str = "/apis/example.com/v2/namespaces/default/tenants";
const CRD: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/tenants.example.com";

/// The processes of `examples/replicated_service.rs`.
struct Service {
    running: BTreeMap<String, Process>,
    dir: tempfile::TempDir,
    peers: String,
    /// The spec of every Tenant that was created.
    tenants: BTreeMap<String, Value>,
}

#[test]
fn a_replicated_service_keeps_its_data_through_its_life_cycle() -> Result<()> {
    require!(Root, Kubectl);
    isolate()?;
    let mut service = Service::new()?;
    let steps = [create, kill_leaders, lose_disks, replace_member, upgrade, roll_back_canary, restore];
    for (number, step) in steps.into_iter().enumerate() {
        let outcome = step(&mut service).and_then(|()| service.check());
        outcome.with_context(|| format!("step {number}\n{}", service.log_tails()))?;
    }
    Ok(())
}

fn create(service: &mut Service) -> Result<()> {
    service.spawn("c", 1)?;
    service.spawn("a", 1)?;
    service.wait_for_log("a", "not creating a cluster: b is unreachable")?;
    let mut stranger = service.command("b", &["serve"])?;
    stranger.env("SECRET", SECRET.to_uppercase());
    let stranger = Process::spawn(stranger, service.path("stranger.log"))?;
    service.wait_for_log("a", "has a different secret")?;
    drop(stranger);
    ensure!(NAMES.iter().all(|name| !service.path(name).join("pki").exists()));
    service.start("b", 1)?;
    service.write("b", "first", json!({"size": 1}))
}

fn kill_leaders(service: &mut Service) -> Result<()> {
    let store_leader = wait_for("a leader", || service.members("a", "leads")?.pop().context("none"))?;
    kill_leader(service, &store_leader, "without-store-leader")?;
    let plugin_leader = service.provisioner("a", "without-store-leader")?;
    kill_leader(service, &plugin_leader, "without-plugin-leader")
}

fn kill_leader(service: &mut Service, leader: &str, tenant: &str) -> Result<()> {
    let survivor = if leader == "a" { "b" } else { "a" };
    service.running.remove(leader).context("the leader is not running")?;
    service.write(survivor, tenant, json!({"size": 2}))?;
    ensure!(service.provisioner(survivor, tenant)? != leader);
    service.start(leader, 1)
}

/// After losing its disk, the first replica must not create a second cluster, whether the others are down,
/// leaderless or healthy (invariant D2).
fn lose_disks(service: &mut Service) -> Result<()> {
    service.running.clear();
    service.wipe("a")?;
    service.spawn("a", 1)?;
    service.wait_for_log("a", "not creating a cluster: b is unreachable")?;
    service.spawn("b", 1)?;
    service.wait_for_log("a", "not creating a cluster: b is a member")?;
    service.spawn("c", 1)?;
    service.check()?;
    service.wipe("a")?;
    service.start("a", 1)?;
    service.write("a", "after-disk-loss", json!({"size": 3}))
}

fn replace_member(service: &mut Service) -> Result<()> {
    service.wipe("c")?;
    wait_for("c to be removed", || {
        // A request that fails during an election may still take effect.
        let removal = service.run("a", &["remove", "c"]);
        ensure!(service.members("a", "votes")? == ["a", "b"], "{removal:?}");
        Ok(())
    })?;
    service.start("c", 1)
}

fn upgrade(service: &mut Service) -> Result<()> {
    service.restart("c", 2)?;
    service.write("c", "gold", json!({"size": 4, "tier": "gold"}))?;
    service.restart("a", 1)?;
    let patch = ["patch", "tenants.v1.example.com", "gold", "--type=merge", r#"--patch={"spec":{"size":5}}"#];
    wait_for("a patch through the old member", || service.kubectl("a", &patch))?;
    service.tenants.insert("gold".into(), json!({"size": 5, "tier": "gold"}));
    service.check()?;
    service.restart("b", 2)?;
    service.restart("a", 2)
}

fn roll_back_canary(service: &mut Service) -> Result<()> {
    service.restart("c", 3)?;
    service.write("c", "canary", json!({"size": 6}))?;
    let converted = wait_for("v2", || service.get("c", &format!("{TENANTS_V2}/gold")))?;
    ensure!(converted["spec"] == json!({"seats": 5, "tier": "gold"}), "{converted}");
    service.check()?;
    service.restart("c", 2)?;
    service.restart("a", 2)?;
    let crd = wait_for("the CRD", || service.get("a", CRD))?;
    ensure!(crd["status"]["storedVersions"] == json!(["v1"]), "{crd}");
    Ok(())
}

/// Restores the backup onto the last replica, so that the first replica has to join an existing cluster.
fn restore(service: &mut Service) -> Result<()> {
    let archive = wait_for("a backup", || service.run("b", &["backup"]))?;
    let mut restore = service.command("c", &["restore", archive.trim()])?;
    restore.env("BACKUP_KEY", service.run("b", &["backup-key"])?);
    service.write("a", "after-backup", json!({"size": 7}))?;
    service.tenants.remove("after-backup");
    service.wipe("c")?;
    let refusal = output(&mut restore).err().context("restored while old members were running")?;
    ensure!(format!("{refusal:#}").contains("a.service.test"), "{refusal:#}");
    service.wipe("a")?;
    service.wipe("b")?;
    output(&mut restore)?;
    service.spawn("a", 2)?;
    service.spawn("b", 2)?;
    service.wait_for_log("a", "not creating a cluster: c is unreachable")?;
    service.start("c", 2)?;
    service.write("c", "after-restore", json!({"size": 8}))
}

#[test]
fn servers_join_with_a_token_and_leave() -> Result<()> {
    require!(Root);
    isolate()?;
    let (dir, runtime) = (tempfile::tempdir()?, tokio::runtime::Runtime::new()?);
    let server = |number: u8| {
        let (name, ip) = (format!("s{number}"), IpAddr::from([192, 0, 2, number]));
        run(&format!("ip address add {ip}/32 dev lo"))?;
        let builder = ControlPlane::builder().generic().name(&name).data_dir(dir.path().join(&name));
        anyhow::Ok(builder.configure(|options| {
            options.listen = (ip, 6443).into();
            options.advertise = ip;
            options.pki_dir = Some(dir.path().join(format!("{name}-keys")));
        }))
    };
    let first = runtime.block_on(server(1)?.create_cluster().start())?;
    let admin = first.admin()?;
    let address = runtime.block_on(admin.join_address())?;
    let token = runtime.block_on(admin.create_token(Role::Server, None, ""))?;
    let mut cli = Command::new(harness::kontiki()?);
    let cli_token =
        output(cli.args(["token", "create", "--server", "--data-dir"]).arg(dir.path().join("s1")))?;
    let _second = runtime.block_on(server(2)?.join(&address, token.to_string()).start())?;
    let third = runtime.block_on(server(3)?.join(&address, cli_token).start())?;
    let wait_for_voters = |count: usize| {
        wait_for("the voters", || {
            let members = runtime.block_on(admin.members())?.servers;
            ensure!(
                members.len() == count && members.iter().all(|one| one.votes && !one.name.is_empty()),
                "{members:?}"
            );
            Ok(())
        })
    };
    wait_for_voters(3)?;
    ensure!(matches!(runtime.block_on(admin.backup()), Err(operations::backup::Error::Disabled)));
    ensure!(runtime.block_on(admin.remove_member("")).is_err());
    ensure!(runtime.block_on(third.admin()?.leave())? == "s3");
    let running = third.run(CancellationToken::new());
    let ended = runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, running).await })?;
    ensure!(matches!(ended, Err(kontiki::Error::Store(store::Error::Removed))), "{ended:?}");
    wait_for_voters(2)
}

#[test]
fn one_replica_can_forbid_the_creation_of_a_cluster() -> Result<()> {
    isolate()?;
    let (dir, runtime) = (tempfile::tempdir()?, tokio::runtime::Runtime::new()?);
    let peer =
        |(name, port): (&str, u16)| Peer { name: name.into(), url: format!("https://127.0.0.1:{port}") };
    let replicas = Replicas::new(NAMES.into_iter().zip(free_ports(2)?).map(peer), SECRET);
    for forbidding in ["a", "b"] {
        let start = |name: &str| {
            let builder = ControlPlane::builder().generic().name(name).data_dir(dir.path().join(name));
            let builder = builder.replicas(replicas.clone().allow_creation(name != forbidding));
            builder.start_timeout(Duration::from_secs(2)).start()
        };
        let (a, b) = runtime.block_on(async { tokio::join!(start("a"), start("b")) });
        ensure!([a, b].iter().all(|started| matches!(started, Err(kontiki::Error::StartTimeout { .. }))));
        ensure!(operations::lineage::is_unused(&dir.path().join("a"), None));
    }
    Ok(())
}

impl Service {
    /// Gives each replica a DNS name, in the private mount and network namespaces of the test.
    fn new() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let hosts = dir.path().join("hosts");
        fs::write(&hosts, "127.0.0.2 a.service.test\n127.0.0.3 b.service.test\n127.0.0.4 c.service.test\n")?;
        output(Command::new("mount").arg("--bind").arg(hosts).arg("/etc/hosts"))?;
        let peers = NAMES.map(|name| format!("{name}=https://{name}.service.test:2380")).join(",");
        Ok(Self { running: BTreeMap::new(), dir, peers, tenants: BTreeMap::new() })
    }

    /// Waits until all replicas vote and serve exactly the expected Tenants, each of them provisioned.
    fn check(&mut self) -> Result<()> {
        for name in NAMES {
            self.wait_until_ready(name)?;
            wait_for(&format!("the data on {name}"), || {
                let voters = self.members(name, "votes")?;
                ensure!(voters == NAMES, "the voters are {voters:?}");
                let (list, mut found) = (self.get(name, TENANTS)?, BTreeMap::new());
                for tenant in list["items"].as_array().context("not a list")? {
                    ensure!(tenant["status"]["size"] == tenant["spec"]["size"], "{tenant}");
                    found.insert(api::meta::name(tenant).to_owned(), tenant["spec"].clone());
                }
                ensure!(found == self.tenants, "{found:?}");
                Ok(())
            })?;
        }
        Ok(())
    }

    fn write(&mut self, replica: &str, name: &str, spec: Value) -> Result<()> {
        let file = self.path("tenant.json").display().to_string();
        let tenant = json!({"apiVersion": "example.com/v1", "kind": "Tenant", "metadata": {"name": name}, "spec": spec});
        fs::write(&file, tenant.to_string())?;
        self.tenants.insert(name.to_owned(), spec);
        let apply = ["apply", "--server-side", "--validate=false", "-f", &file];
        wait_for("a write", || self.kubectl(replica, &apply)).map(drop)
    }

    fn provisioner(&self, replica: &str, tenant: &str) -> Result<String> {
        wait_for("a status", || {
            let tenant = self.get(replica, &format!("{TENANTS}/{tenant}"))?;
            Ok(tenant["status"]["replica"].as_str().context("not provisioned")?.to_owned())
        })
    }

    /// The names of the members for which `flag` is true.
    fn members(&self, replica: &str, flag: &str) -> Result<Vec<String>> {
        let members: Vec<Value> = serde_json::from_str(&self.run(replica, &["members"])?)?;
        let names = members.iter().filter(|one| one[flag] == true).filter_map(|one| one["name"].as_str());
        Ok(names.map(str::to_owned).collect())
    }

    fn restart(&mut self, name: &str, release: u8) -> Result<()> {
        let mut process = self.running.remove(name).context("not running")?;
        signal(process.id(), Signal::TERM)?;
        wait_until("a graceful stop", || process.has_exited())?;
        self.start(name, release)
    }

    fn start(&mut self, name: &str, release: u8) -> Result<()> {
        self.spawn(name, release)?;
        self.wait_until_ready(name)
    }

    fn spawn(&mut self, name: &str, release: u8) -> Result<()> {
        operations::files::remove(&self.path(name).join("kubeconfig"))?;
        fs::write(self.log(name), "")?;
        let mut command = self.command(name, &["serve"])?;
        command.env("RELEASE", release.to_string());
        self.running.insert(name.to_owned(), Process::spawn(command, self.log(name))?);
        Ok(())
    }

    fn wait_until_ready(&mut self, name: &str) -> Result<()> {
        let kubeconfig = self.path(name).join("kubeconfig");
        let process = self.running.get_mut(name).context("not running")?;
        wait_for(name, || (kubeconfig.exists() || process.has_exited()?).then_some(()).context("not ready"))?;
        ensure!(!process.has_exited()?, "{name} has exited");
        Ok(())
    }

    fn wipe(&mut self, name: &str) -> Result<()> {
        self.running.remove(name);
        Ok(fs::remove_dir_all(self.path(name))?)
    }

    fn wait_for_log(&self, name: &str, text: &str) -> Result<()> {
        wait_until(text, || Ok(fs::read_to_string(self.log(name))?.contains(text)))
    }

    fn get(&self, replica: &str, path: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.kubectl(replica, &["get", "--raw", path])?)?)
    }

    fn kubectl(&self, replica: &str, arguments: &[&str]) -> Result<String> {
        output(
            harness::kubectl(&self.path(replica), self.dir.path())?
                .arg("--request-timeout=20s")
                .args(arguments),
        )
    }

    fn run(&self, name: &str, arguments: &[&str]) -> Result<String> {
        output(&mut self.command(name, arguments)?)
    }

    fn command(&self, name: &str, arguments: &[&str]) -> Result<Command> {
        let mut command = Command::new(binary("examples/replicated_service")?);
        command.args(arguments).env("NAME", name).env("DATA_DIR", self.path(name));
        command.env("PEERS", &self.peers).env("SECRET", SECRET).env("BACKUP_LOCATION", self.path("backups"));
        Ok(command)
    }

    fn log_tails(&self) -> String {
        NAMES.map(|name| harness::process::log_tail(&self.log(name))).join("\n")
    }

    fn log(&self, name: &str) -> PathBuf {
        self.path(&format!("{name}.log"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}
