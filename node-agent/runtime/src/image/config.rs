//! The subset of image metadata that the runtime reads. Field names follow the OCI image specification, and
//! are the same in Docker's format.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::limits::{IMAGE_SETTINGS_BYTES_MAX, IMAGE_USER_BYTES_MAX};

/// Media type of an OCI manifest.
pub const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// Media type of an OCI index.
pub const INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// Media type of an OCI image configuration.
pub const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
/// Media type of a gzipped layer.
pub const LAYER_GZIP: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
/// The index entry annotation that holds the image name.
pub const REF_NAME: &str = "org.opencontainers.image.ref.name";
/// The index entry annotation in which containerd stores the full image name.
pub const CONTAINERD_NAME: &str = "io.containerd.image.name";

/// An OCI content descriptor, which references a document or layer.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Descriptor {
    /// The media type of the content.
    #[serde(default)]
    pub media_type: String,
    /// The digest of the content, as `sha256:...`.
    pub digest: String,
    /// The size of the content in bytes.
    #[serde(default)]
    pub size: u64,
    /// The target platform, for entries in an index.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<Platform>,
    /// Arbitrary key-value metadata.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

/// A CPU architecture and operating system.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Platform {
    /// The CPU architecture, as a `GOARCH` value.
    pub architecture: String,
    /// The operating system, as a `GOOS` value.
    pub os: String,
}

impl Platform {
    /// Returns this machine's platform.
    pub fn current() -> Self {
        Self { architecture: api::architecture().into(), os: "linux".into() }
    }

    /// Whether this platform matches the local machine.
    pub fn runs_here(&self) -> bool {
        let here = Self::current();
        self.architecture == here.architecture && self.os == here.os
    }
}

/// An image index: a list of manifests for different platforms or names.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Index {
    /// Always 2.
    #[serde(default)]
    pub schema_version: u32,
    /// [`INDEX`] or Docker's equivalent.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub media_type: String,
    /// The manifests.
    #[serde(default)]
    pub manifests: Vec<Descriptor>,
}

/// An image manifest, which references the configuration and the layers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// Always 2.
    #[serde(default)]
    pub schema_version: u32,
    /// [`MANIFEST`] or Docker's equivalent.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub media_type: String,
    /// The image configuration.
    pub config: Descriptor,
    /// The layers, base layer first.
    pub layers: Vec<Descriptor>,
}

/// The image configuration, which describes how to run the image.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ImageConfig {
    /// The CPU architecture, as a `GOARCH` value.
    #[serde(default)]
    pub architecture: String,
    /// The operating system, as a `GOOS` value.
    #[serde(default)]
    pub os: String,
    /// The creation timestamp.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    /// The default container settings.
    #[serde(default, deserialize_with = "nullable")]
    pub config: Defaults,
    /// Digests of the uncompressed layers.
    pub rootfs: RootFs,
}

/// Digests of the uncompressed layers, base layer first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RootFs {
    /// Always `layers`.
    #[serde(rename = "type", default)]
    pub kind: String,
    /// The digest of each uncompressed layer.
    pub diff_ids: Vec<String>,
}

/// An image's default container settings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Defaults {
    /// The user, as `user[:group]` with names or numeric IDs.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// Environment variables, as `NAME=value`.
    #[serde(default, deserialize_with = "nullable")]
    pub env: Vec<String>,
    /// The command to which the arguments are appended.
    #[serde(default, deserialize_with = "nullable")]
    pub entrypoint: Vec<String>,
    /// The default arguments, or the whole command if there is no entrypoint.
    #[serde(default, deserialize_with = "nullable")]
    pub cmd: Vec<String>,
    /// The initial working directory.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub working_dir: String,
    /// The signal that stops the container. Empty means SIGTERM.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub stop_signal: String,
    /// The exposed ports, as `port/protocol`. Informational only.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub exposed_ports: BTreeMap<String, serde_json::Value>,
    /// Paths that become volumes of each container.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, serde_json::Value>,
    /// Labels of the image.
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

impl Defaults {
    /// Rejects settings that are too large to keep in memory.
    pub(super) fn check_size(&self) -> Result<(), Error> {
        let Self { user, env, entrypoint, cmd, working_dir, stop_signal, volumes, .. } = self;
        if user.len() > IMAGE_USER_BYTES_MAX {
            return Err(Error::Image(format!("the image's user exceeds {IMAGE_USER_BYTES_MAX} bytes")));
        }
        let settings = serde_json::json!([env, entrypoint, cmd, working_dir, stop_signal, volumes]);
        if settings.to_string().len() > IMAGE_SETTINGS_BYTES_MAX {
            return Err(Error::Image(format!(
                "the image's environment, command and volumes exceed {IMAGE_SETTINGS_BYTES_MAX} bytes"
            )));
        }
        Ok(())
    }
}

/// Deserializes `null` as the default value, because Docker writes `null` for an empty list.
pub(super) fn nullable<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::<T>::deserialize(deserializer)?.unwrap_or_default())
}
