//! `kontiki up`, and `doctor`, `status`, `backup` and `down` on its cluster.

use std::fs;

use anyhow::ensure;
use harness::{Cluster, process::output, require, wait_for};

#[test]
fn a_local_cluster_is_diagnosed_and_only_its_own_files_are_deleted() -> anyhow::Result<()> {
    require!(Root);
    let cluster = Cluster::up(1, 0)?;
    // Check only the output, because the exit status also depends on the speed of this machine's disk.
    let expect = |command: &str, text: &str| -> anyhow::Result<()> {
        let printed = String::from_utf8(cluster.command(&[command]).output()?.stdout)?;
        ensure!(printed.contains(text), "{printed}");
        Ok(())
    };
    expect("doctor", "ok    servers       1 of 1 ready")?;
    output(&mut cluster.command(&["backup", "now"]))?;
    cluster.down()?;
    output(&mut cluster.command(&["backup", "verify"]))?;
    expect("doctor", "$ kontiki up --data-dir")?;
    expect("status", "server-1 is not running")?;

    let dir = cluster.data_dir();
    let own = ["notes", "images/vm.qcow2", "pki/company.key"].map(|name| dir.join(name));
    own.iter().try_for_each(|path| fs::write(path, ""))?;
    output(&mut cluster.command(&["down", "--delete-data"]))?;
    let left = output(std::process::Command::new("find").arg(&dir).args(["!", "-type", "d"]))?;
    ensure!(own.iter().all(|path| path.exists()) && left.lines().count() == own.len(), "{left}");
    Ok(())
}

#[test]
fn several_servers_share_their_backups_until_the_cluster_is_deleted() -> anyhow::Result<()> {
    require!(Root);
    let cluster = Cluster::up(3, 0)?;
    let dir = cluster.data_dir();
    wait_for("every server has recorded that it uses the shared directory", || {
        ensure!(fs::read_dir(dir.join("shared-backups/identity/servers"))?.count() == 3);
        Ok(())
    })?;
    output(&mut cluster.command(&["backup", "now"]))?;
    output(&mut cluster.command(&["down", "--delete-data"]))?;
    ensure!(!dir.join("shared-backups").exists() && !dir.join("servers/server-1/data/backups").is_symlink());
    Ok(())
}

#[test]
fn a_node_without_the_service_proxy_runs_pods() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    let cluster = Cluster::up_with(1, 1, &["--disable", "service-proxy"])?;
    wait_for("the pod is created", || cluster.kubectl_line("run web --image kontiki-hello:1"))?;
    cluster.kubectl_line("wait --for=condition=Ready --timeout=120s pod/web").map(drop)
}
