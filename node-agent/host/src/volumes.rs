//! The local persistent volumes of this machine's nodes. Needs neither the API nor a running agent.

use std::path::Path;

pub use node_agent::volume::local::{Directory, Entry, Error, State};

use crate::local::images::Nodes;

/// Lists every volume, with the name of its node.
pub fn list(nodes: &Nodes) -> Result<Vec<(String, Entry)>, Error> {
    let mut found = Vec::new();
    for (node, data_dir) in &nodes.all {
        found.extend(of_agent(data_dir).list()?.into_iter().map(|entry| (node.clone(), entry)));
    }
    Ok(found)
}

/// Finds the directory that holds a volume.
pub fn locate(nodes: &Nodes, name: &str) -> Result<Directory, Error> {
    for directory in nodes.all.iter().map(|(_, data_dir)| of_agent(data_dir)) {
        if directory.list()?.iter().any(|entry| entry.name == name) {
            return Ok(directory);
        }
    }
    Err(Error::NotFound(name.to_owned()))
}

/// The volumes in an agent's data directory.
pub(crate) fn of_agent(data_dir: &Path) -> Directory {
    Directory::new(&data_dir.join("agent"))
}
