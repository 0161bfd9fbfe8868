//! Tears down a local cluster: processes, containers, namespaces, rules and mounts. Data is deleted only on
//! request.

use std::path::Path;

use super::{Error, machine, plan, process, state::Layout};
use crate::data_dir;
use async_recursion::async_recursion as boxed;
use operations::{files::failed, lineage, pki::Pki};

/// The files that `kontiki up` keeps in the directory of each server or agent process.
const PROCESS_FILES: [&str; 3] = ["config.json", "log", "pid"];

/// Stops the cluster and returns the number of processes stopped. Succeeds if some or all of them are not
/// running.
#[boxed]
pub async fn down(data_dir: &Path, delete: bool, progress: &(dyn Fn(&str) + Sync)) -> Result<usize, Error> {
    let layout = Layout::new(data_dir);
    let cluster = layout.read()?;
    let mut stopped = 0;
    let was_started = |agent: &plan::Agent| layout.agent(&agent.name).join("config.json").exists();
    if let Some(segment) = cluster.segment.as_ref().filter(|_| cluster.agents.iter().any(was_started)) {
        // Node cleanup runs inside the node's network namespace, which may need to be recreated, for example
        // after a reboot.
        machine::prepare(segment, &cluster)?;
    }
    if process::running(&layout.simulated()).is_some() {
        stopped += 1;
        progress("stopping the simulated nodes");
    }
    process::stop(&layout.simulated()).await?;
    for planned in &cluster.agents {
        let dir = layout.agent(&planned.name);
        if process::running(&dir).is_some() {
            stopped += 1;
        }
        process::stop(&dir).await?;
        clean_up(&dir, &planned.name, progress).await?;
    }
    for server in &cluster.servers {
        let dir = layout.server(&server.name);
        if process::running(&dir).is_some() {
            stopped += 1;
            progress(&format!("stopping {}", server.name));
        }
        process::stop(&dir).await?;
    }
    if let Some(segment) = &cluster.segment {
        machine::remove(segment, &cluster.agents)?;
    }
    if delete {
        delete_data(&layout, &cluster, progress)?;
    }
    Ok(stopped)
}

/// Deletes the files that Kontiki created (invariant D1). `cluster.json` is deleted last, so an interrupted
/// run can be retried.
fn delete_data(
    layout: &Layout,
    cluster: &plan::Cluster,
    progress: &dyn Fn(&str),
) -> Result<(), data_dir::Error> {
    let root = layout.root();
    for dir in cluster.agents.iter().map(|agent| layout.agent(&agent.name)) {
        for volume in data_dir::volumes(&dir.join("data"))? {
            progress(&format!("deleting the volume {}", volume.display()));
        }
        data_dir::clear_local_agent(&dir)?;
        data_dir::remove_named(&dir, &PROCESS_FILES)?;
    }
    for dir in cluster.servers.iter().map(|server| layout.server(&server.name)) {
        data_dir::clear_local_server(&dir)?;
        data_dir::remove(&lineage::usage_marker_path(&dir.join("data"), &layout.pki()))?;
        data_dir::remove_named(&dir, &PROCESS_FILES)?;
    }
    data_dir::clear_local_backups(&layout.shared_backups())?;
    if cluster.simulated_nodes > 0 {
        data_dir::remove_named(&layout.simulated(), &PROCESS_FILES)?;
    }
    if !cluster.has_supplied_keys {
        data_dir::remove_named(&layout.pki(), &Pki::FILES)?;
    }
    if layout.registries().is_symlink() {
        data_dir::remove(&layout.registries())?;
    }
    data_dir::clear_imports(root)?;
    data_dir::remove(&layout.kubeconfig())?;
    data_dir::remove(&layout.cluster_file())?;
    for dir in [root.join("agents"), root.join("servers"), root.to_owned()] {
        data_dir::remove_named(&dir, &[])?;
    }
    if std::fs::read_dir(root).is_ok_and(|mut entries| entries.next().is_some()) {
        progress(&format!("{} contains other files, which were not deleted", root.display()));
    }
    Ok(())
}

/// Removes an agent's kernel state. Uses a subprocess, because cleanup must enter the agent's network
/// namespace, which is a per-thread property.
async fn clean_up(dir: &Path, name: &str, progress: &(dyn Fn(&str) + Sync)) -> Result<(), Error> {
    let config = dir.join("config.json");
    if !config.exists() {
        return Ok(());
    }
    progress(&format!("removing the containers of {name}"));
    let program = std::env::current_exe().map_err(failed("find", "/proc/self/exe"))?;
    let output = tokio::process::Command::new(&program)
        .args(["agent", "--clean-up", "--config"])
        .arg(&config)
        .stdin(std::process::Stdio::null())
        .output()
        .await
        .map_err(failed("run", &program))?;
    if output.status.success() {
        // Remove the configuration so that cleanup does not run again: any kernel state found later no longer
        // belongs to this agent.
        return Ok(std::fs::remove_file(&config).map_err(failed("remove", &config))?);
    }
    let output_text = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(Error::Process { name: format!("cleaning up after {name}"), what: "failed".into(), log: output_text })
}
