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

const SHARED_BACKUPS: &str = "shared-backups";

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

    /// The backup location, if there are several servers.
    pub fn shared_backups(&self) -> PathBuf {
        self.root.join(SHARED_BACKUPS)
    }

    /// Links the default backup locations of several servers to one directory, so that every leader finds the
    /// same volume backups. Does nothing if a server has its own directory, as in a cluster of version 0.1.0.
    pub fn share_backups(&self, servers: &[plan::Server]) -> Result<(), Error> {
        let dirs: Vec<PathBuf> =
            servers.iter().map(|server| self.server(&server.name).join("data")).collect();
        let is_linked = |dir: &Path| dir.join("backups").is_symlink();
        // The relative link would not lead out of a data directory that is itself a link.
        let is_separate = |dir: &Path| dir.is_symlink() || dir.join("backups").exists() && !is_linked(dir);
        if dirs.len() < 2 || dirs.iter().any(|dir| is_separate(dir)) {
            return Ok(());
        }
        create_dir(&self.shared_backups())?;
        for dir in dirs.iter().filter(|dir| !is_linked(dir)) {
            create_dir(dir)?;
            // The link is relative, so that the cluster's directory can be moved or copied.
            let link = dir.join("backups");
            std::os::unix::fs::symlink(Path::new("../../..").join(SHARED_BACKUPS), &link)
                .map_err(operations::files::failed("create", &link))?;
        }
        Ok(())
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
