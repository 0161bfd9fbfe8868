//! Imports, lists and removes the images of this machine's nodes, whether they are running or stopped.

use std::{
    fs::{self, File},
    io::{self, Read, Seek as _},
    path::{Path, PathBuf},
};

use operations::files::failed;
use runtime::image::{
    Image,
    admin::{self, Request},
};

use super::{Error, state::Layout};

/// The nodes on this machine.
pub struct Nodes {
    /// The data directory of the cluster or of the installed agent.
    dir: PathBuf,
    /// The name and data directory of every node, including stopped nodes.
    pub(crate) all: Vec<(String, PathBuf)>,
}

impl Nodes {
    /// Returns the nodes of a `kontiki up` cluster.
    pub fn of_cluster(data_dir: &Path) -> Result<Self, Error> {
        let layout = Layout::new(data_dir);
        let agents = layout.read()?.agents;
        let all = agents.iter().map(|agent| (agent.name.clone(), layout.agent(&agent.name).join("data")));
        Ok(Self { dir: layout.root().to_owned(), all: all.collect() })
    }

    /// Returns the single node of an installed machine.
    pub fn of_agent(name: String, dir: PathBuf) -> Self {
        Self { all: vec![(name, dir.clone())], dir }
    }
}

/// Imports an archive into all nodes, and returns its images. `-` is standard input. Sets the umask.
pub fn import(nodes: &Nodes, path: &Path) -> Result<Vec<Image>, Error> {
    // This process unpacks the layers of a stopped node, and their modes must not depend on the shell.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let mut archive = open(path, &nodes.dir)?;
    let mut images = None;
    for node in &nodes.all {
        archive.rewind().map_err(failed("read", path))?;
        images = Some(send(node, &Request::Import, &mut archive)?);
    }
    images.ok_or(Error::NoNodes)
}

/// Lists the images of all nodes, each with the node's name.
pub fn list(nodes: &Nodes) -> Result<Vec<(String, Image)>, Error> {
    send_to_all(nodes, &Request::List)
}

/// Removes a tag or an image from all nodes. Without `force`, changes nothing if a running container would
/// lose its image.
pub fn remove(nodes: &Nodes, name: &str, force: bool) -> Result<(), Error> {
    if !force {
        send_to_all(nodes, &Request::CheckUnused(name.to_owned()))?;
    }
    let removed = send_to_all(nodes, &Request::Remove(name.to_owned()))?;
    if removed.is_empty() { Err(Error::NoImage(name.to_owned())) } else { Ok(()) }
}

/// Opens an archive. A pipe is first copied to an unlinked file in `dir`, so that every node can read it and
/// a slow writer does not delay other imports.
fn open(path: &Path, dir: &Path) -> Result<File, Error> {
    let mut pipe: Box<dyn Read> = if path == Path::new("-") {
        Box::new(io::stdin())
    } else {
        let file = File::open(path).map_err(failed("read", path))?;
        if file.metadata().is_ok_and(|file| file.is_file()) {
            return Ok(file);
        }
        Box::new(file)
    };
    let name = dir.join(format!(".{}.kontiki.tmp", uuid::Uuid::new_v4()));
    let mut copy = File::create_new(&name).map_err(failed("create", &name))?;
    fs::remove_file(&name).map_err(failed("remove", &name))?;
    io::copy(&mut pipe, &mut copy).map_err(failed("copy the archive to", dir))?;
    Ok(copy)
}

fn send_to_all(nodes: &Nodes, request: &Request) -> Result<Vec<(String, Image)>, Error> {
    let mut all = Vec::new();
    for node in &nodes.all {
        all.extend(send(node, request, &mut io::empty())?.into_iter().map(|image| (node.0.clone(), image)));
    }
    Ok(all)
}

fn send(
    (node, dir): &(String, PathBuf),
    request: &Request,
    body: &mut dyn Read,
) -> Result<Vec<Image>, Error> {
    node::check_data_format(dir)?;
    let options = node::last_options(dir).ok().flatten();
    if let Some(socket) = options.and_then(|options| options.container_runtime_endpoint) {
        return Err(Error::ExternalRuntime { node: node.clone(), socket });
    }
    let options = runtime::Options::in_dir(dir, node, Vec::new());
    admin::request(&options, request, body, runtime::limits::IMAGE_REQUEST_TIMEOUT)
        .map_err(|why| Error::Images { node: node.clone(), source: why.into() })
}
