//! The directory of a local cluster.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

pub use operations::files::{create_dir, write_private};

use super::{
    Error,
    plan::{self, Cluster},
};

/// The paths within a local cluster's directory.
#[derive(Clone, Debug)]
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    /// Creates the layout for a directory, which need not exist.
    pub fn new(root: &Path) -> Self {
        // Canonicalize the path, because running processes are recognized by finding it in their command
        // line.
        Self { root: operations::files::resolve(root) }
    }

    /// The cluster's root directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The cluster definition file.
    pub fn cluster_file(&self) -> PathBuf {
        self.root.join("cluster.json")
    }

    /// Keys and certificates shared by the servers.
    pub fn pki(&self) -> PathBuf {
        self.root.join("pki")
    }

    /// The administrator's kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.root.join("kubeconfig")
    }

    /// Returns the directory of image archives that every agent imports at startup.
    pub fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    /// Returns the path of the `registries.yaml` shared by all agents, which may be a symlink.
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

    /// Whether the directory contains a cluster.
    pub fn exists(&self) -> bool {
        self.cluster_file().exists()
    }

    /// Reads the cluster definition.
    pub fn read(&self) -> Result<Cluster, Error> {
        let path = self.cluster_file();
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(why) if why.kind() == io::ErrorKind::NotFound => {
                return Err(Error::NoCluster { dir: self.root.clone() });
            }
            Err(source) => return Err(operations::files::failed("read", path)(source).into()),
        };
        let cluster: Cluster = match api::json::from_slice(&text) {
            Ok(cluster) => cluster,
            Err(why) => return Err(Error::State { path, why: why.to_string() }),
        };
        if cluster.format != plan::FORMAT {
            let why = format!("it has format {}, this version reads {}", cluster.format, plan::FORMAT);
            return Err(Error::State { path, why });
        }
        Ok(cluster)
    }

    /// Writes the cluster definition.
    pub fn write(&self, cluster: &Cluster) -> Result<(), Error> {
        Ok(operations::files::write_json(&self.cluster_file(), cluster)?)
    }
}
