//! Imports and lists images on this machine's nodes. Archives are copied to a directory from which all agents
//! import.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use async_recursion::async_recursion as boxed;
use node_agent::cri::{self, Runtime as _};
use operations::files::failed;

use super::{
    Error, process,
    state::{self, Layout},
};

/// Timeout for all running agents to import an archive.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval for polling the agents during an import.
const POLL: Duration = Duration::from_millis(100);

/// An image stored on a node.
#[derive(Clone, Debug)]
pub struct Image {
    /// The node name.
    pub node: String,
    /// The image's tags.
    pub names: Vec<String>,
    /// The image size in bytes.
    pub bytes: u64,
}

/// The nodes on this machine.
pub struct Nodes {
    /// The directory from which the nodes import archives.
    archives: PathBuf,
    /// The name and data directory of each running node.
    running: Vec<(String, PathBuf)>,
    /// The name and data directory of every node, including stopped nodes.
    pub(crate) all: Vec<(String, PathBuf)>,
}

impl Nodes {
    /// Returns the nodes of a `kontiki up` cluster.
    pub fn of_cluster(data_dir: &Path) -> Result<Self, Error> {
        let layout = Layout::new(data_dir);
        let agents = layout.read()?.agents;
        let dirs = agents.iter().map(|agent| (layout.agent(&agent.name), agent.name.clone()));
        let all = dirs.clone().map(|(dir, name)| (name, dir.join("data"))).collect();
        let running = dirs.filter(|(dir, _)| process::running(dir).is_some());
        let running = running.map(|(dir, name)| (name, dir.join("data"))).collect();
        Ok(Self { archives: layout.images(), running, all })
    }

    /// Returns the single node of an installed machine.
    pub fn of_agent(name: String, data_dir: PathBuf, is_running: bool) -> Self {
        let archives = data_dir.join("images");
        let all = vec![(name, data_dir)];
        Self { archives, running: if is_running { all.clone() } else { Vec::new() }, all }
    }
}

/// Makes an archive available to all nodes, and waits until the running nodes have imported it. Returns the
/// image names.
#[boxed]
pub async fn import(nodes: &Nodes, file: &Path) -> Result<Vec<String>, Error> {
    let name = file.file_name().ok_or_else(|| Error::NoArchive(file.to_owned()))?;
    state::create_dir(&nodes.archives)?;
    let names = names_in(&nodes.archives.with_file_name("importing"), file)?;
    crate::data_dir::record_import(&nodes.archives, name.as_ref())?;
    let copied = durable_file::Options::new().copy(file, &nodes.archives.join(name));
    copied.map_err(failed("copy", file))?;
    let deadline = Instant::now() + IMPORT_TIMEOUT;
    for (node, dir) in &nodes.running {
        let runtime = runtime(node, dir)?;
        for name in &names {
            while !matches!(runtime.image(name).await, Ok(Some(_))) {
                if Instant::now() > deadline {
                    return Err(Error::Timeout {
                        what: format!("{node} to import {name}"),
                        after: IMPORT_TIMEOUT,
                    });
                }
                tokio::time::sleep(POLL).await;
            }
        }
    }
    Ok(names)
}

/// Validates an archive by unpacking it, and returns the names of its images.
fn names_in(scratch: &Path, file: &Path) -> Result<Vec<String>, Error> {
    let unpacked = runtime::image::Store::open(scratch.to_owned())
        .and_then(|store| runtime::image::archive::import(&store, file, None));
    let _ = std::fs::remove_dir_all(scratch);
    let names: Vec<String> = unpacked
        .map_err(|why| Error::Import(file.to_owned(), why.into()))?
        .into_iter()
        .flat_map(|image| image.tags)
        .collect();
    if names.is_empty() {
        return Err(Error::UnnamedImage(file.to_owned()));
    }
    Ok(names)
}

/// Lists the images on all running nodes.
#[boxed]
pub async fn list(nodes: &Nodes) -> Result<Vec<Image>, Error> {
    let mut all = Vec::new();
    for (node, dir) in &nodes.running {
        let images = runtime(node, dir)?.list_images().await;
        for image in images.map_err(|why| Error::Runtime { node: node.clone(), source: why.into() })? {
            all.push(Image { node: node.clone(), names: image.repo_tags, bytes: image.size });
        }
    }
    Ok(all)
}

fn runtime(node: &str, data_dir: &Path) -> Result<cri::Remote, Error> {
    cri::Remote::new(&data_dir.join("run/cri.sock"))
        .map_err(|why| Error::Runtime { node: node.to_owned(), source: why.into() })
}
