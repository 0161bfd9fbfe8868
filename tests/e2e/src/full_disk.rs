//! On a full disk, writes fail with a clear error, reads still work, and no data is lost.

use std::fs;

use anyhow::ensure;
use harness::{Cluster, isolate, kontiki, require, wait_for, workloads::IMAGE};
use tempfile::TempDir;

use crate::store_faults::space::SmallDisk;

/// Size of the test disk. The store requires 256 MiB of free space and initially uses a few dozen MiB, which
/// leaves no room for the server's `disk-reserve` file.
const DISK_MIB: u64 = 512;

/// Starts one server on a disk of this size.
fn start(size_mib: u64) -> anyhow::Result<(TempDir, SmallDisk, Cluster)> {
    isolate()?;
    let dir = tempfile::tempdir()?;
    let mount_point = dir.path().join("disk");
    let disk = SmallDisk::mount(&mount_point, size_mib)?;
    let cluster = Cluster::new(&kontiki()?, &mount_point)?;
    cluster.start(1, 0, &[])?;
    Ok((dir, disk, cluster))
}

#[test]
fn a_full_disk_rejects_writes_serves_reads_and_recovers() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    survives(SmallDisk::fill, SmallDisk::clear)
}

#[test]
fn a_disk_without_free_inodes_counts_as_full() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    survives(
        |disk| wait_for("no inode is free", || disk.set_free_inodes(0)),
        |disk| disk.set_free_inodes(10_000),
    )
}

fn survives(
    fill: fn(&SmallDisk) -> anyhow::Result<()>,
    clear: fn(&SmallDisk) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (_dir, disk, cluster) = start(DISK_MIB)?;
    let kubectl = |arguments: &[&str]| cluster.kubectl(&[&["--request-timeout=10s"], arguments].concat());
    wait_for("writes are taken", || kubectl(&["create", "configmap", "before", "--from-literal=a=b"]))?;

    fill(&disk)?;
    let mut acknowledged = 0;
    let refusal = wait_for("writes are refused", || {
        match kubectl(&["create", "configmap", &format!("full-{acknowledged}"), "--from-literal=a=b"]) {
            Err(refusal) => Ok(refusal.to_string()),
            Ok(_) => {
                acknowledged += 1;
                anyhow::bail!("taken")
            }
        }
    })?;
    ensure!(refusal.contains("out of space"), "{refusal}");
    ensure!(kubectl(&["get", "configmap", "before", "-o", "name"])?.contains("before"), "reads go on");

    clear(&disk)?;
    wait_for("writes are taken again", || kubectl(&["create", "configmap", "after", "--from-literal=a=b"]))?;
    for n in 0..acknowledged {
        kubectl(&["get", "configmap", &format!("full-{n}")])?;
    }
    Ok(())
}

#[test]
fn the_reserve_lets_a_server_delete_and_restart_on_a_disk_that_was_filled() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    let (_dir, disk, cluster) = start(1100)?;
    let kubectl = |arguments: &[&str]| cluster.kubectl(&[&["--request-timeout=10s"], arguments].concat());
    for is_restarted in [false, true] {
        cluster.again()?;
        let name = format!("doomed-{is_restarted}");
        wait_for("writes are taken", || kubectl(&["create", "namespace", &name]))?;
        wait_for("the reserve is held", || {
            Ok(fs::metadata(cluster.data_dir().join("servers/server-1/data/disk-reserve"))?)
        })?;
        if is_restarted {
            cluster.down()?;
        }
        disk.fill()?;
        if is_restarted {
            cluster.again()?;
        }
        wait_for("the deletion goes through", || {
            kubectl(&["delete", "namespace", &name, "--ignore-not-found"])
        })?;
        disk.clear()?;
    }
    Ok(())
}

/// Starts a cluster whose node has its own small disk.
fn start_node() -> anyhow::Result<(TempDir, SmallDisk, Cluster)> {
    isolate()?;
    let dir = tempfile::tempdir()?;
    let disk = SmallDisk::mount(&dir.path().join("disk"), DISK_MIB)?;
    let cluster = Cluster::new(&kontiki()?, dir.path())?;
    fs::create_dir(cluster.data_dir())?;
    std::os::unix::fs::symlink(dir.path().join("disk"), cluster.data_dir().join("agents"))?;
    cluster.start(1, 1, &[])?;
    Ok((dir, disk, cluster))
}

#[test]
fn a_node_recovers_from_a_file_that_is_deleted_but_still_open() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    let (dir, _disk, cluster) = start_node()?;
    let script = "exec 3>/file; rm /file; head -c 200000000 /dev/zero >&3; sleep 1000";
    let run = ["run", "filler", "--image", IMAGE, "--command", "--", "sh", "-c", script];
    wait_for("the pod is created", || cluster.kubectl(&run))?;
    cluster.kubectl_line("wait --for=jsonpath={.status.reason}=Evicted pod/filler --timeout=120s")?;
    wait_for("the space is free again", || {
        let disk = rustix::fs::statvfs(dir.path().join("disk"))?;
        ensure!(disk.f_bavail * disk.f_frsize > 400 << 20, "still below the eviction threshold");
        Ok(())
    })
}

#[test]
fn a_node_starts_on_a_full_disk_and_reports_the_pressure() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    let (_dir, disk, cluster) = start_node()?;
    let agents = cluster.data_dir().join("agents");
    wait_for("the reserve is held", || Ok(fs::metadata(agents.join("node-1/data/start-reserve/64"))?))?;
    cluster.down()?;
    disk.fill()?;
    cluster.again()?;
    cluster.kubectl_line("wait --for=condition=DiskPressure node/node-1 --timeout=60s").map(drop)
}
