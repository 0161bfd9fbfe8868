//! The on-disk state of sandboxes and containers, from which a restarted runtime recovers.
//!
//! ```text
//! <root>/sandboxes/<id>/record.json       written last: the sandbox exists
//!                      /config.pb         the original PodSandboxConfig
//!                      /shim.json         the shim's configuration
//!                      /hostname, /hosts, /resolv.conf, /shm/
//!                      /containers/<id>/record.json, config.pb      as above, for a container
//!                                      /config.json                 the OCI specification
//!                                      /state.json                  written by the shim at every change
//!                                      /resources.pb                updated resource limits
//!                                      /upper, /work, /rootfs       its overlay
//!                                      /images/<mount index>        image volumes
//!                                      /anonymous/<number>          the `VOLUME`s of its image
//! ```

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use prost::Message;
use proto::cri::LinuxContainerResources;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::spec::user::User;
use crate::sys::files;

/// The container subdirectory that holds its image's `VOLUME`s.
pub const ANONYMOUS_VOLUMES: &str = "anonymous";

/// The persistent state of a sandbox.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SandboxRecord {
    /// The creation time, in nanoseconds since the Unix epoch.
    pub created_ns: i64,
    /// The pod's IP addresses.
    pub addresses: Vec<IpAddr>,
    /// Whether the sandbox was stopped and its kernel resources released.
    pub stopped: bool,
    /// The pod cgroup, which is the parent of the container cgroups.
    pub cgroup: String,
    /// The requested runtime handler.
    pub handler: String,
    /// The default SELinux level for the pod's containers. Unique on the node.
    #[serde(default)]
    pub selinux_level: String,
}

/// The persistent state of a container.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ContainerRecord {
    /// The creation time, in nanoseconds since the Unix epoch.
    pub created_ns: i64,
    /// The image ID.
    pub image_id: String,
    /// The image's digest reference, if it has one.
    pub image_ref: String,
    /// The layers that must be retained while the container exists.
    pub layers: Vec<String>,
    /// Log file, if any.
    pub log_path: Option<PathBuf>,
    /// The user that the container runs as.
    pub user: User,
    /// The container's cgroup.
    pub cgroup: String,
    /// The number of the stop signal.
    pub stop_signal: i32,
}

/// Writes the CRI configuration of a sandbox or container, and then its state record.
pub fn save(directory: &Path, config: &impl Message, record: &impl Serialize) -> Result<()> {
    files::write_atomic(&directory.join("config.pb"), &config.encode_to_vec())?;
    update(directory, record)
}

/// Overwrites the saved state record of a sandbox or container.
pub fn update(directory: &Path, record: &impl Serialize) -> Result<()> {
    files::write_json(&directory.join("record.json"), record)
}

/// Saves the path of a sandbox's cgroup before the cgroup is created, so that the cgroup is cleaned up even
/// if the sandbox record is never written.
pub fn save_cgroup(directory: &Path, group: &str) -> Result<()> {
    files::write_atomic(&directory.join("cgroup"), group.as_bytes())
}

/// Reads the cgroup saved by [`save_cgroup`]. Empty if sandbox creation stopped before that.
pub fn load_cgroup(directory: &Path) -> String {
    fs::read_to_string(directory.join("cgroup")).unwrap_or_default()
}

/// Saves a container's updated resource limits.
pub fn save_resources(directory: &Path, resources: &LinuxContainerResources) -> Result<()> {
    files::write_atomic(&directory.join("resources.pb"), &resources.encode_to_vec())
}

/// Reads a container's updated resource limits, or `None` if they were never updated.
pub fn load_resources(directory: &Path) -> Option<LinuxContainerResources> {
    LinuxContainerResources::decode(fs::read(directory.join("resources.pb")).ok()?.as_slice()).ok()
}

/// Reads a configuration and its record. Returns `None` if the record was never written, or was truncated by
/// a power failure. Losing a record that way is harmless, because the kernel state that it describes is gone
/// too.
pub fn load<C: Message + Default, R: DeserializeOwned>(directory: &Path) -> Result<Option<(C, R)>> {
    let record_path = directory.join("record.json");
    let path = directory.join("config.pb");
    let read = |path: &Path| match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::file("reading", path)(error)),
    };
    let (Some(record), Some(config)) = (read(&record_path)?, read(&path)?) else { return Ok(None) };
    match (api::json::from_slice(&record), C::decode(config.as_slice())) {
        (Ok(record), Ok(config)) => Ok(Some((config, record))),
        _ => {
            tracing::warn!(path = %directory.display(), "discarding a truncated record");
            Ok(None)
        }
    }
}

/// Returns the names of a directory's subdirectories. Empty if it does not exist.
pub fn children(directory: &Path) -> Vec<String> {
    files::subdirectories(directory).filter_map(|path| Some(path.file_name()?.to_str()?.into())).collect()
}
