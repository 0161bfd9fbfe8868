//! Tests `kontiki envtest` and `kontiki up --ephemeral` the way test runners in other languages invoke them.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::{Ipv4Addr, TcpStream},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context as _, ensure};
use apiserver::pki::{Authority, kubeconfig};
use harness::{
    isolate, kontiki,
    process::{Process, free_ports, output},
    require, wait_for,
};
use serde_json::Value;

/// Runs `program` as the child of a shell, which stands for the test runner.
fn runner(program: &Path, arguments: &str, dir: &Path) -> anyhow::Result<Process> {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", "\"$0\" \"$@\"; exit"])
        .arg(program)
        .args(arguments.split_whitespace())
        .current_dir(dir);
    Process::spawn(shell, dir.join("log"))
}

fn kubectl(dir: &Path, arguments: &str) -> anyhow::Result<String> {
    let mut command = Command::new("kubectl");
    command.args(["--kubeconfig=config", "--cache-dir=cache"]).args(arguments.split_whitespace());
    output(command.current_dir(dir))
}

fn until(what: &str, condition: impl Fn() -> bool) -> anyhow::Result<()> {
    wait_for(what, || condition().then_some(()).context("not yet"))
}

fn listens(port: u16) -> bool {
    TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok()
}

/// Checks that the ServiceAccount admission plugin, the controllers and the scheduler are disabled: a pod
/// needs no service account, and no component acquires a Lease.
fn check_is_bare(dir: &Path) -> anyhow::Result<()> {
    kubectl(dir, r#"run web --image=nginx --overrides={"spec":{"serviceAccountName":"absent"}}"#)?;
    let leases = kubectl(dir, "get leases -A -o name")?;
    ensure!(!leases.contains("kube-controller-manager") && !leases.contains("kube-scheduler"), "{leases}");
    Ok(())
}

#[test]
fn envtest_assets_serve_with_its_certificates_and_exit_with_the_runner() -> anyhow::Result<()> {
    require!(Kubectl);
    isolate()?;
    let directory = tempfile::tempdir()?;
    let dir = directory.path();
    let assets = |options: &[&str]| -> anyhow::Result<PathBuf> {
        Ok(output(Command::new(kontiki()?).arg("envtest").args(options).env("XDG_CACHE_HOME", dir))?
            .trim()
            .into())
    };
    let (bare, with_nodes) = (assets(&[])?, assets(&["--simulated-nodes=1"])?);
    let ports = free_ports(2)?;
    let (store_port, port) = (ports[0], ports[1]);
    let (serving_ca, client_ca) = (Authority::create("serving")?, Authority::create("clients")?);
    let serving = serving_ca.issue_server("localhost", &[], &[], &[Ipv4Addr::LOCALHOST.into()])?;
    serving.save(&dir.join("apiserver.crt"), &dir.join("apiserver.key"))?;
    fs::write(dir.join("clients.crt"), client_ca.certificate())?;
    let (url, admin) =
        (format!("https://127.0.0.1:{port}"), client_ca.issue_client("admin", &["system:masters"])?);
    fs::write(dir.join("config"), kubeconfig("envtest", &url, serving_ca.certificate(), &admin))?;

    ensure!(!output(Command::new(bare.join("kube-apiserver")).arg("--help"))?.contains("--insecure-port"));
    let store_url = format!("http://127.0.0.1:{store_port}");
    let mut store =
        runner(&bare.join("etcd"), &format!("--data-dir=. --listen-client-urls={store_url}"), dir)?;
    until("a healthy store", || kubectl(dir, &format!("--server={store_url} get --raw /health")).is_ok())?;
    let flags = format!(
        "--allow-privileged=true --authorization-mode=RBAC --bind-address=127.0.0.1 --cert-dir=. --client-ca-file=clients.crt \
         --disable-admission-plugins=ServiceAccount --etcd-servers={store_url} --secure-port={port} --service-cluster-ip-range=10.0.0.0/24"
    );
    let mut server = runner(&bare.join("kube-apiserver"), &flags, dir)?;
    until("the API server", || listens(port)).with_context(|| server.log_tail())?;
    check_is_bare(dir)?;
    ensure!(kubectl(dir, "get storageclasses,ingressclasses -o name")?.trim().is_empty());
    server.kill()?;
    until("the orphaned API server to exit", || !listens(port))?;

    let server = runner(&with_nodes.join("kube-apiserver"), &flags, dir)?;
    until("the second API server", || listens(port)).with_context(|| server.log_tail())?;
    kubectl(dir, "wait --for=condition=Ready --timeout=0 node/node-1")?;
    kubectl(dir, "wait --for=condition=Ready --timeout=60s pod/web")?;
    drop(server);
    store.kill()?;
    until("both orphans to exit", || !listens(port) && !listens(store_port))
}

#[test]
fn a_bare_ephemeral_cluster_exits_with_the_runner() -> anyhow::Result<()> {
    require!(Kubectl);
    isolate()?;
    let dir = tempfile::tempdir()?;
    let flags = "up --ephemeral --kubeconfig config --no-controllers --no-scheduler --disable-admission-plugins ServiceAccount";
    let mut parent = runner(&kontiki()?, flags, dir.path())?;
    let config = dir.path().join("config");
    until("the kubeconfig", || config.exists()).with_context(|| parent.log_tail())?;
    check_is_bare(dir.path())?;
    parent.kill()?;
    until("the orphan to exit", || !config.exists())
}

#[test]
fn an_ephemeral_cluster_takes_fault_commands() -> anyhow::Result<()> {
    isolate()?;
    let dir = tempfile::tempdir()?;
    let mut command = Command::new(kontiki()?);
    command.args(["up", "--ephemeral", "--servers=3", "--no-controllers", "--fault-commands"]);
    let mut child = command.env("TMPDIR", dir.path()).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut input = child.stdin.take().context("its input is piped")?;
    let mut responses = BufReader::new(child.stdout.take().context("its output is piped")?).lines().skip(1);
    for (line, outcome) in [
        ("partition server-1", "leader"),
        ("pause server-2", "no leader"),
        ("heal", "leader"),
        ("kill server-3", "leader"),
        ("kill server-2", "error"),
        ("restart server-3", "leader"),
        ("explode", "error"),
        ("pause server-2", "leader"),
    ] {
        writeln!(input, "{line}")?;
        let response: Value = serde_json::from_str(&responses.next().context("it has exited")??)?;
        let actual = response
            .get("leader")
            .map_or("error", |name| if name.is_null() { "no leader" } else { "leader" });
        ensure!(actual == outcome, "{line}: {response}");
    }
    drop(input);
    ensure!(child.wait()?.success());
    ensure!(fs::read_dir(dir.path())?.count() == 0, "a temporary directory is left behind");
    Ok(())
}
