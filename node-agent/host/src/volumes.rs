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

/// Finds a volume, preferring a copy in the trash, and the directory that holds it.
pub fn locate(nodes: &Nodes, name: &str) -> Result<(Directory, Entry), Error> {
    let mut copies = Vec::new();
    for (_, data_dir) in &nodes.all {
        let entries = of_agent(data_dir).list()?.into_iter().filter(|entry| entry.name == name);
        copies.extend(entries.map(|entry| (of_agent(data_dir), entry)));
    }
    let found = copies.into_iter().min_by_key(|(_, entry)| entry.state == State::Live);
    found.ok_or_else(|| Error::NotFound(name.to_owned()))
}

/// The volumes in an agent's data directory.
pub(crate) fn of_agent(data_dir: &Path) -> Directory {
    Directory::new(&data_dir.join("agent"))
}
