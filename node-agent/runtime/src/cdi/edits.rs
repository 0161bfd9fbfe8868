//! Applies a CDI device's edits to a container's OCI spec.

use std::path::Path;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::limits::CDI_HOOK_TIMEOUT;
use crate::spec;

/// The supported hooks, which run host binaries. `startContainer` is excluded: it runs a binary from the
/// image, and libcontainer would give it full privileges.
const HOOKS: [&str; 5] = ["prestart", "createRuntime", "createContainer", "poststart", "poststop"];

/// `containerEdits` of a spec file.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Edits {
    env: Vec<String>,
    device_nodes: Vec<DeviceNode>,
    mounts: Vec<Mount>,
    hooks: Vec<Hook>,
    additional_gids: Vec<u32>,
    intel_rdt: Option<Value>,
    net_devices: Vec<Value>,
}

/// A device node. Unset fields default to those of the host device.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct DeviceNode {
    path: String,
    host_path: Option<String>,
    r#type: Option<String>,
    major: Option<u32>,
    minor: Option<u32>,
    file_mode: Option<u32>,
    permissions: Option<String>,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mount {
    host_path: String,
    container_path: String,
    r#type: Option<String>,
    #[serde(default)]
    options: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Hook {
    hook_name: String,
    path: String,
    args: Option<Vec<String>>,
    env: Option<Vec<String>>,
    timeout: Option<u64>,
}

impl Edits {
    /// Applies the edits to an OCI spec. Environment variables, device nodes and mounts replace those with
    /// the same name or path.
    pub fn apply(&self, document: &mut Value) -> Result<()> {
        if self.intel_rdt.is_some() || !self.net_devices.is_empty() {
            return Err(Error::Invalid("CDI devices with intelRdt or netDevices are not supported".into()));
        }
        for variable in &self.env {
            let name = variable.split('=').next();
            let is_same = |old: &Value| old.as_str().is_some_and(|old| old.split('=').next() == name);
            put(&mut document["process"]["env"], json!(variable), is_same);
        }
        for node in &self.device_nodes {
            node.apply(document)?;
        }
        for mount in &self.mounts {
            mount.apply(document);
        }
        for hook in &self.hooks {
            hook.apply(document)?;
        }
        // The CDI specification requires GID 0 to be ignored.
        for gid in self.additional_gids.iter().filter(|gid| **gid != 0) {
            put(&mut document["process"]["user"]["additionalGids"], json!(gid), |old| *old == *gid);
        }
        Ok(())
    }
}

impl DeviceNode {
    fn apply(&self, document: &mut Value) -> Result<()> {
        // libcontainer creates and chowns the node by its host path. Outside `/dev`, that path can cross a
        // volume in which the pod swaps a symlink.
        if !Path::new(&self.path).starts_with("/dev") {
            return Err(Error::Invalid(format!("CDI device node {:?} is not below /dev", self.path)));
        }
        let mut node = match (self.r#type.as_deref(), self.major) {
            (Some(kind @ ("b" | "c" | "p")), Some(major @ 1..)) => json!({
                "path": self.path, "type": kind, "major": major, "minor": self.minor.unwrap_or(0), "fileMode": 0o666,
            }),
            _ => spec::device_node(self.host_path.as_deref().unwrap_or(&self.path), &self.path)?,
        };
        if let Some(mode) = self.file_mode {
            node["fileMode"] = json!(mode & 0o777);
        }
        // Make the container's user and group the default owner of the device node, because the container
        // otherwise could not use it.
        for (field, owner) in [("uid", self.uid), ("gid", self.gid)] {
            let of_process = document["process"]["user"][field].as_u64().filter(|id| *id > 0);
            if let Some(id) = owner.map(u64::from).or(of_process) {
                node[field] = json!(id);
            }
        }
        let access = self.permissions.as_deref().filter(|letters| !letters.is_empty()).unwrap_or("rwm");
        if access != "none" && node["type"] != "p" {
            put(&mut document["linux"]["resources"]["devices"], spec::device_rule(&node, access), |_| false);
        }
        put(&mut document["linux"]["devices"], node, |old| old["path"] == self.path);
        Ok(())
    }
}

impl Mount {
    fn apply(&self, document: &mut Value) {
        let kind = self.r#type.as_deref().filter(|kind| !kind.is_empty()).unwrap_or("bind");
        let mut options = self.options.clone();
        if kind == "bind" && !options.iter().any(|option| option == "bind" || option == "rbind") {
            options.push("bind".into());
        }
        let place = &self.container_path;
        let mount = json!({"destination": place, "type": kind, "source": self.host_path, "options": options});
        put(&mut document["mounts"], mount, |old| old["destination"] == *place);
        if let Some(mounts) = document["mounts"].as_array_mut() {
            spec::mounts::sort(mounts);
        }
    }
}

impl Hook {
    fn apply(&self, document: &mut Value) -> Result<()> {
        let name = &self.hook_name;
        if !HOOKS.contains(&name.as_str()) {
            return Err(Error::Invalid(format!("CDI hooks of kind {name:?} are not supported")));
        }
        let timeout = self.timeout.filter(|seconds| *seconds > 0).unwrap_or(CDI_HOOK_TIMEOUT.as_secs());
        let hook = json!({"path": self.path, "args": self.args, "env": self.env, "timeout": timeout});
        put(&mut document["hooks"][name], hook, |_| false);
        Ok(())
    }
}

/// Appends `item` to a JSON array, creating the array if needed and removing entries that match `is_same`.
fn put(list: &mut Value, item: Value, is_same: impl Fn(&Value) -> bool) {
    let mut items = list.as_array_mut().map(std::mem::take).unwrap_or_default();
    items.retain(|old| !is_same(old));
    items.push(item);
    *list = Value::Array(items);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(edits: Value) -> Result<Value> {
        let mut document = json!({
            "process": {"env": ["A=old", "AB=1"], "user": {"uid": 7, "gid": 0, "additionalGids": [5]}},
            "mounts": [{"destination": "/opt/a/b"}, {"destination": "/opt/a", "source": "/old"}],
            "linux": {"resources": {"devices": [{"allow": false, "access": "rwm"}]}},
        });
        serde_json::from_value::<Edits>(edits).unwrap().apply(&mut document).map(|()| document)
    }

    #[test]
    fn edits_replace_entries_with_the_same_name() {
        let mounts = json!([{"hostPath": "/new", "containerPath": "/opt/a", "options": ["ro"]}]);
        let hooks = json!([{"hookName": "createContainer", "path": "/bin/hook"}]);
        let edits = json!({"env": ["A=new"], "mounts": mounts, "hooks": hooks, "additionalGids": [0, 5, 44]});
        let document = applied(edits).unwrap();
        assert_eq!(document["process"]["env"], json!(["AB=1", "A=new"]));
        assert_eq!(document["process"]["user"]["additionalGids"], json!([5, 44]));
        let parent =
            json!({"destination": "/opt/a", "type": "bind", "source": "/new", "options": ["ro", "bind"]});
        assert_eq!(document["mounts"], json!([parent, {"destination": "/opt/a/b"}]));
        assert_eq!(document["hooks"]["createContainer"][0]["timeout"], CDI_HOOK_TIMEOUT.as_secs());
    }

    #[test]
    fn a_device_node_is_completed_from_the_host_and_allowed() {
        let nodes = json!([
            {"path": "/dev/gpu0", "hostPath": "/dev/zero", "permissions": "r"},
            {"path": "/dev/gpu1", "type": "b", "major": 9, "minor": 1, "uid": 0, "fileMode": 0o600, "permissions": "none"},
        ]);
        let linux = &applied(json!({"deviceNodes": nodes})).unwrap()["linux"];
        let (first, second) = (&linux["devices"][0], &linux["devices"][1]);
        assert_eq!(
            [&first["path"], &first["minor"], &first["uid"]],
            [&json!("/dev/gpu0"), &json!(5), &json!(7)]
        );
        assert_eq!(
            [&second["major"], &second["uid"], &second["fileMode"]],
            [&json!(9), &json!(0), &json!(0o600)]
        );
        let allowed = json!({"allow": true, "type": "c", "major": 1, "minor": 5, "access": "r"});
        assert_eq!(linux["resources"]["devices"], json!([{"allow": false, "access": "rwm"}, allowed]));
    }

    #[test]
    fn unsupported_edits_are_rejected() {
        for edits in [
            json!({"hooks": [{"hookName": "startContainer", "path": "/bin/hook"}]}),
            json!({"deviceNodes": [{"path": "/dev/file", "hostPath": "/etc/passwd"}]}),
            json!({"deviceNodes": [{"path": "/data/null", "hostPath": "/dev/null"}]}),
            json!({"netDevices": [{"hostInterfaceName": "eth1", "name": "net0"}]}),
            json!({"intelRdt": {"closID": "gold"}}),
        ] {
            assert!(applied(edits.clone()).is_err(), "{edits}");
        }
    }
}
