//! The directory of a local cluster.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

pub use operations::files::{make_dir, write_private};

use super::{
    Error,
    plan::{self, Cluster},
};

/// Where things are.
#[derive(Clone, Debug)]
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    /// The layout below a directory, which need not exist.
    pub fn new(root: &Path) -> Self {
        // Processes are known by the name of their directory.
        Self { root: operations::files::resolve(root) }
    }

    /// The directory itself.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// What the cluster consists of.
    pub fn cluster_file(&self) -> PathBuf {
        self.root.join("cluster.json")
    }

    /// Keys and certificates shared by the servers.
    pub fn pki(&self) -> PathBuf {
        self.root.join("pki")
    }

    /// For people.
    pub fn kubeconfig(&self) -> PathBuf {
        self.root.join("kubeconfig")
    }

    /// Archives every agent imports when it starts.
    pub fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    /// Every agent's `registries.yaml`, or a link to it.
    pub fn registries(&self) -> PathBuf {
        self.root.join("registries.yaml")
    }

    /// One server's directory.
    pub fn server(&self, name: &str) -> PathBuf {
        self.root.join("servers").join(name)
    }

    /// One agent's directory.
    pub fn agent(&self, name: &str) -> PathBuf {
        self.root.join("agents").join(name)
    }

    /// The directory of the process that runs all simulated nodes.
    pub fn simulated(&self) -> PathBuf {
        self.root.join("simulated")
    }

    /// Whether there is a cluster.
    pub fn exists(&self) -> bool {
        self.cluster_file().exists()
    }

    /// Reads what the cluster consists of.
    pub fn read(&self) -> Result<Cluster, Error> {
        let path = self.cluster_file();
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(why) if why.kind() == io::ErrorKind::NotFound => {
                return Err(Error::NoCluster { dir: self.root.clone() });
            }
            Err(source) => return Err(kontiki::FileError { action: "read", path, source }.into()),
        };
        let cluster: Cluster = match serde_json::from_slice(&text) {
            Ok(cluster) => cluster,
            Err(why) => return Err(Error::State { path, why: why.to_string() }),
        };
        if cluster.format != plan::FORMAT {
            let why = format!("it has format {}, this version reads {}", cluster.format, plan::FORMAT);
            return Err(Error::State { path, why });
        }
        Ok(cluster)
    }

    /// Writes what the cluster consists of.
    pub fn write(&self, cluster: &Cluster) -> Result<(), Error> {
        Ok(operations::files::write_json(&self.cluster_file(), cluster)?)
    }
}
