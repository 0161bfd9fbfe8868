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
    #[serde(default, deserialize_with = "nullable", skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

/// A CPU architecture and operating system.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    /// The CPU architecture, as a `GOARCH` value.
    pub architecture: String,
    /// The operating system, as a `GOOS` value.
    pub os: String,
    /// The revision of the instruction set, such as `v7`.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub variant: String,
}

impl Platform {
    /// Returns this machine's platform.
    pub fn current() -> Self {
        Self { architecture: api::architecture().into(), os: "linux".into(), variant: String::new() }
    }

    /// Whether this platform has the operating system and architecture of the local machine.
    pub fn runs_here(&self) -> bool {
        self.canonical().is_some_and(|(architecture, _)| architecture == api::architecture())
    }

    /// Ranks this platform for a Linux machine of the architecture `machine`. Lower is better.
    fn rank(&self, machine: &str) -> Option<usize> {
        let (architecture, revision) = self.canonical()?;
        let safe: &[(&str, &str)] = match machine {
            "amd64" => &[("amd64", ""), ("386", "")],
            "arm64" => &[("arm64", ""), ("arm", "8"), ("arm", "7"), ("arm", "6"), ("arm", "5")],
            "arm" => &[("arm", "7"), ("arm", "6"), ("arm", "5")],
            _ => &[(machine, "")],
        };
        let position = safe.iter().position(|it| it.0 == architecture && it.1 == revision);
        // A newer revision is the last resort, because the CPU may lack its instructions.
        position.or((architecture == machine).then_some(safe.len()))
    }

    /// Returns the usual spelling of a Linux platform's architecture, and its revision without the `v`.
    fn canonical(&self) -> Option<(String, String)> {
        let (architecture, variant) = (self.architecture.to_lowercase(), self.variant.to_lowercase());
        let (architecture, revision) = match (architecture.as_str(), variant.trim_start_matches('v')) {
            ("i386", _) => ("386", ""),
            ("amd64" | "x86_64" | "x86-64", "" | "1") => ("amd64", ""),
            ("x86_64" | "x86-64", revision) => ("amd64", revision),
            ("arm64" | "aarch64", "" | "8" | "8.0") => ("arm64", ""),
            ("aarch64", revision) => ("arm64", revision),
            ("armhf", _) | ("arm", "") => ("arm", "7"),
            ("armel", _) => ("arm", "6"),
            other => other,
        };
        let is_linux = self.os.is_empty() || self.os.eq_ignore_ascii_case("linux");
        is_linux.then(|| (architecture.to_owned(), revision.to_owned()))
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
    #[serde(default, deserialize_with = "nullable")]
    pub manifests: Vec<Descriptor>,
}

impl Index {
    /// Returns the entries that a Linux machine of the architecture `machine` can run, best first. Entries
    /// without a platform come last.
    pub fn candidates(&self, machine: &str) -> Vec<&Descriptor> {
        let rank =
            |entry: &Descriptor| entry.platform.as_ref().map_or(Some(usize::MAX), |it| it.rank(machine));
        let mut entries: Vec<_> = self.manifests.iter().filter(|entry| rank(entry).is_some()).collect();
        entries.sort_by_key(|entry| rank(entry));
        entries
    }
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
    #[serde(deserialize_with = "file_system_layers")]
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
    #[serde(default, deserialize_with = "in_any_case")]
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
    #[serde(default, deserialize_with = "nullable")]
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

/// Deserializes settings whose keys may be in any case, as Go does. Images built with Nix often have `cmd`.
fn in_any_case<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Defaults, D::Error> {
    const KEYS: [&str; 9] =
        ["User", "Env", "Entrypoint", "Cmd", "WorkingDir", "StopSignal", "ExposedPorts", "Volumes", "Labels"];
    let found: BTreeMap<String, serde_json::Value> = nullable(deserializer)?;
    let known = found.into_iter().filter_map(|(key, value)| {
        Some((KEYS.into_iter().find(|known| known.eq_ignore_ascii_case(&key))?.to_owned(), value))
    });
    api::json::from_value(serde_json::Value::Object(known.collect())).map_err(serde::de::Error::custom)
}

/// Deserializes a manifest's layers without attachments, such as signatures, which are not unpacked.
fn file_system_layers<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Descriptor>, D::Error> {
    const TYPES: [&str; 2] = ["application/vnd.oci.image.layer.", "application/vnd.docker.image.rootfs."];
    let mut all: Vec<Descriptor> = nullable(deserializer)?;
    all.retain(|it| it.media_type.is_empty() || TYPES.iter().any(|kind| it.media_type.starts_with(kind)));
    Ok(all)
}

/// Deserializes `null` as the default value, because Docker writes `null` for an empty list.
pub(crate) fn nullable<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::<T>::deserialize(deserializer)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_image_without_layers_may_omit_their_digests() {
        let config: ImageConfig = serde_json::from_value(json!({"rootfs": {"type": "layers"}})).unwrap();
        assert!(config.rootfs.diff_ids.is_empty());
    }

    #[test]
    fn the_baseline_platform_is_preferred_wherever_it_is_listed() {
        for (machine, listed, expected) in [
            ("amd64", "linux/amd64/v3 linux/386 linux/amd64", Some("linux/amd64")),
            ("amd64", "windows/amd64 Linux/x86_64", Some("Linux/x86_64")),
            ("amd64", "linux/arm64 linux/386", Some("linux/386")),
            ("amd64", "linux/amd64/v2", Some("linux/amd64/v2")),
            ("amd64", "linux/arm64 unknown/unknown", None),
            ("arm64", "linux/arm64/v9 linux/arm/v7 linux/arm64/v8", Some("linux/arm64/v8")),
            ("arm64", "linux/arm/v5 linux/arm linux/amd64", Some("linux/arm")),
        ] {
            let entry = |name: &str| {
                let parts: Vec<_> = name.split('/').collect();
                let platform = json!({"os": parts[0], "architecture": parts[1], "variant": parts.get(2)});
                json!({"digest": name, "platform": platform})
            };
            let manifests: Vec<_> = listed.split(' ').map(entry).collect();
            let index: Index = serde_json::from_value(json!({"manifests": manifests})).unwrap();
            assert_eq!(index.candidates(machine).first().map(|it| it.digest.as_str()), expected, "{listed}");
        }
    }

    #[test]
    fn an_attachment_is_not_a_layer() {
        let types =
            [LAYER_GZIP, "application/vnd.in-toto+json", "application/vnd.docker.image.rootfs.diff.tar.gzip"];
        let layers = types.map(|kind| json!({"mediaType": kind, "digest": kind}));
        let manifest: Manifest =
            serde_json::from_value(json!({"config": {"digest": ""}, "layers": layers})).unwrap();
        assert_eq!(
            manifest.layers.iter().map(|it| it.digest.as_str()).collect::<Vec<_>>(),
            [types[0], types[2]]
        );
    }
}
