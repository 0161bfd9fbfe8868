//! The Container Device Interface: devices by name, such as `nvidia.com/gpu=0`.
//!
//! Vendors and DRA drivers write spec files that describe what a container needs for each device. The files
//! are reread whenever a container requests a device, because drivers write them just in time.
//!
//! ```text
//! /etc/cdi, /var/run/cdi ──▶ registry: name to edits ──▶ edits: variables, device nodes, mounts, hooks, groups ──▶ OCI specification
//! ```

mod edits;
mod registry;

use std::path::PathBuf;

use libcontainer::oci_spec::runtime::Spec;
use proto::cri::ContainerConfig;

use crate::error::Result;
use registry::Registry;

/// Prefix of the annotations that device plugins used for CDI devices before CRI had a dedicated field.
const ANNOTATION: &str = "cdi.k8s.io/";

/// The RuntimeClass handler whose containers also request GPUs with `NVIDIA_VISIBLE_DEVICES`.
pub const NVIDIA_HANDLER: &str = "nvidia";

/// Adds a container's requested devices to its OCI spec. Later directories take precedence.
pub fn inject(
    document: &mut Spec,
    config: &ContainerConfig,
    handler: &str,
    directories: &[PathBuf],
) -> Result<()> {
    let gpus = if handler == NVIDIA_HANDLER { visible_gpus(document) } else { Vec::new() };
    let mut names = requested_devices(config);
    // CUDA images set `NVIDIA_VISIBLE_DEVICES=all`, which must not grant more GPUs than a device plugin
    // allocated.
    if !names.iter().any(|name| name.contains("nvidia.com/")) {
        names.extend(gpus.iter().map(String::as_str));
    }
    if names.is_empty() {
        return Ok(());
    }
    Registry::read(directories).resolve(&names)?.into_iter().try_for_each(|edits| edits.apply(document))
}

/// The CDI names of the GPUs in the container's `NVIDIA_VISIBLE_DEVICES`.
fn visible_gpus(document: &Spec) -> Vec<String> {
    let mut variables = document.process().iter().flat_map(|process| process.env().iter().flatten());
    let list = variables.find_map(|entry| entry.strip_prefix("NVIDIA_VISIBLE_DEVICES="));
    let ids =
        list.unwrap_or_default().split(',').map(str::trim).filter(|id| !matches!(*id, "" | "none" | "void"));
    ids.map(|id| format!("nvidia.com/gpu={}", id.trim_start_matches("nvidia.com/gpu="))).collect()
}

/// Returns the names of the requested CDI devices, without duplicates.
fn requested_devices(config: &ContainerConfig) -> Vec<&str> {
    let mut annotated: Vec<_> =
        config.annotations.iter().filter(|(key, _)| key.starts_with(ANNOTATION)).collect();
    annotated.sort();
    let annotated = annotated.into_iter().flat_map(|(_, names)| names.split(','));
    let mut names = Vec::new();
    for name in config.cdi_devices.iter().map(|device| device.name.as_str()).chain(annotated) {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use proto::cri::CdiDevice;

    use super::*;

    #[test]
    fn devices_are_named_by_the_field_and_by_annotations() {
        let annotations = [("cdi.k8s.io/gpus", "a.com/gpu=1,a.com/gpu=0"), ("other", "a.com/gpu=2")];
        let config = ContainerConfig {
            cdi_devices: vec![CdiDevice { name: "a.com/gpu=0".into() }],
            annotations: annotations.map(|(key, value)| (key.into(), value.into())).into(),
            ..ContainerConfig::default()
        };
        assert_eq!(requested_devices(&config), ["a.com/gpu=0", "a.com/gpu=1"]);
    }
}
