//! Applies a CDI device's edits to a container's OCI spec.

use std::path::Path;

use libcontainer::oci_spec::runtime::{
    self as oci, Hooks, Linux, LinuxDevice, LinuxDeviceType, LinuxIntelRdt, LinuxNetDevice, Spec, User,
};
use serde::Deserialize;

use crate::error::{Error, Result};
use crate::image::config::nullable;
use crate::limits::CDI_HOOK_TIMEOUT;
use crate::spec;

/// `containerEdits` of a spec file. An unknown edit is an error, because the device may not work without it.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Edits {
    #[serde(deserialize_with = "nullable")]
    env: Vec<String>,
    #[serde(deserialize_with = "nullable")]
    device_nodes: Vec<DeviceNode>,
    #[serde(deserialize_with = "nullable")]
    mounts: Vec<Mount>,
    #[serde(deserialize_with = "nullable")]
    hooks: Vec<Hook>,
    #[serde(deserialize_with = "nullable")]
    additional_gids: Vec<u32>,
    intel_rdt: Option<LinuxIntelRdt>,
    #[serde(deserialize_with = "nullable")]
    net_devices: Vec<LinuxNetDevice>,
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
    #[serde(default, deserialize_with = "nullable")]
    options: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Hook {
    hook_name: String,
    path: String,
    args: Option<Vec<String>>,
    env: Option<Vec<String>>,
    timeout: Option<i64>,
}

impl Edits {
    /// Applies the edits to an OCI spec. Environment variables, device nodes and mounts replace those with
    /// the same name or path.
    pub fn apply(&self, document: &mut Spec) -> Result<()> {
        if self.intel_rdt.is_some() || !self.net_devices.is_empty() {
            return Err(Error::Invalid("CDI devices with intelRdt or netDevices are not supported".into()));
        }
        let process = document.process_mut().as_mut().expect("the runtime's specs have a process");
        for variable in &self.env {
            if variable.find('=').is_none_or(|position| position == 0) {
                return Err(Error::Invalid(format!("invalid CDI environment variable {variable:?}")));
            }
            put(process.env_mut(), variable.clone(), |old| {
                old.split('=').next() == variable.split('=').next()
            });
        }
        // The CDI specification requires GID 0 to be ignored.
        for gid in self.additional_gids.iter().filter(|gid| **gid != 0) {
            put(process.user_mut().additional_gids_mut(), *gid, |old| old == gid);
        }
        let user = process.user().clone();
        let linux = document.linux_mut().as_mut().expect("the runtime's specs have a Linux section");
        self.device_nodes.iter().try_for_each(|node| node.apply(linux, &user))?;
        self.mounts.iter().for_each(|mount| mount.apply(document.mounts_mut()));
        self.hooks.iter().try_for_each(|hook| hook.apply(document.hooks_mut().get_or_insert_default()))
    }
}

impl DeviceNode {
    fn apply(&self, linux: &mut Linux, user: &User) -> Result<()> {
        // libcontainer creates and chowns the node by its host path. Outside `/dev`, that path can cross a
        // volume in which the pod swaps a symlink.
        if !Path::new(&self.path).starts_with("/dev") {
            return Err(Error::Invalid(format!("CDI device node {:?} is not below /dev", self.path)));
        }
        let mut node = self.complete()?;
        node.set_file_mode(self.file_mode.map(|mode| mode & 0o777).or(node.file_mode()).or(Some(0o666)));
        // Make the container's user and group the default owner of the device node, because the container
        // otherwise could not use it.
        node.set_uid(self.uid.or(Some(user.uid()))).set_gid(self.gid.or(Some(user.gid())));
        let access = self.permissions.as_deref().filter(|letters| !letters.is_empty()).unwrap_or("rwm");
        if access != "none" && node.typ() != LinuxDeviceType::P {
            let rules = linux.resources_mut().get_or_insert_default().devices_mut();
            put(rules, spec::device_rule(&node, access), |_| false);
        }
        put(linux.devices_mut(), node, |old| old.path() == Path::new(&self.path));
        Ok(())
    }

    /// Returns the node with the host device's mode, and with its type and numbers unless they are specified.
    fn complete(&self) -> Result<LinuxDevice> {
        let invalid = || Error::Invalid(format!("CDI device node {:?} has the wrong type", self.path));
        let kind = match self.r#type.as_deref().unwrap_or_default() {
            "" => None,
            "b" => Some(LinuxDeviceType::B),
            "c" | "u" => Some(LinuxDeviceType::C),
            "p" => Some(LinuxDeviceType::P),
            _ => return Err(invalid()),
        };
        let major = self.major.filter(|major| *major > 0);
        let host_path = self.host_path.as_deref().filter(|path| !path.is_empty()).unwrap_or(&self.path);
        let host = spec::device_node(host_path, &self.path);
        let mut node = match kind.filter(|kind| major.is_some() || *kind == LinuxDeviceType::P) {
            Some(kind) => host.unwrap_or_default().set_path(self.path.clone().into()).set_typ(kind).clone(),
            None => host?,
        };
        if kind.is_some_and(|kind| kind != node.typ()) {
            return Err(invalid());
        }
        if let Some(major) = major {
            node.set_major(major.into()).set_minor(self.minor.unwrap_or(0).into());
        }
        Ok(node)
    }
}

impl Mount {
    fn apply(&self, mounts: &mut Option<Vec<oci::Mount>>) {
        let kind = self.r#type.as_deref().filter(|kind| !kind.is_empty()).unwrap_or("bind");
        let mut options: Vec<&str> = self.options.iter().map(String::as_str).collect();
        // A `bind` option makes a bind mount whatever the type, which is often `none`.
        let is_bind = options.contains(&"bind") || options.contains(&"rbind");
        let kind = if is_bind { "bind" } else { kind };
        if kind == "bind" && !is_bind {
            options.push("bind");
        }
        let mount = spec::mounts::mount(&self.container_path, kind, &self.host_path, &options);
        put(mounts, mount, |old| old.destination() == Path::new(&self.container_path));
        spec::mounts::sort(mounts.get_or_insert_default());
    }
}

impl Hook {
    fn apply(&self, hooks: &mut Hooks) -> Result<()> {
        // These hooks run host binaries. `startContainer` is excluded: it runs a binary from the image, and
        // libcontainer would give it full privileges.
        let list = match self.hook_name.as_str() {
            "prestart" => hooks.prestart_mut(),
            "createRuntime" => hooks.create_runtime_mut(),
            "createContainer" => hooks.create_container_mut(),
            "poststart" => hooks.poststart_mut(),
            "poststop" => hooks.poststop_mut(),
            name => return Err(Error::Invalid(format!("CDI hooks of kind {name:?} are not supported"))),
        };
        let mut hook = oci::Hook::default();
        hook.set_path(self.path.clone().into()).set_args(self.args.clone()).set_env(self.env.clone());
        let timeout = self.timeout.filter(|seconds| *seconds > 0);
        hook.set_timeout(Some(timeout.unwrap_or(CDI_HOOK_TIMEOUT.as_secs().cast_signed())));
        put(list, hook, |_| false);
        Ok(())
    }
}

/// Appends `item` to a list, creating the list if needed and removing entries that match `is_same`.
fn put<T>(list: &mut Option<Vec<T>>, item: T, is_same: impl Fn(&T) -> bool) {
    let list = list.get_or_insert_default();
    list.retain(|old| !is_same(old));
    list.push(item);
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn applied(edits: Value) -> Result<Value> {
        let document = json!({
            "process": {"env": ["A=old", "AB=1"], "cwd": "/", "user": {"uid": 7, "gid": 0, "additionalGids": [5]}},
            "mounts": [{"destination": "/opt/a/b"}, {"destination": "/opt/a", "source": "/old"}],
            "linux": {"resources": {"devices": [{"allow": false, "access": "rwm"}]}},
        });
        let mut document = serde_json::from_value(document).unwrap();
        serde_json::from_value::<Edits>(edits).unwrap().apply(&mut document).map(|()| json!(document))
    }

    #[test]
    fn edits_replace_entries_with_the_same_name() {
        let mounts = json!([
            {"hostPath": "/new", "containerPath": "/opt/a", "options": ["ro"]},
            {"hostPath": "/c", "containerPath": "/opt/a/c", "type": "none", "options": ["rbind"]},
        ]);
        let hooks = json!([{"hookName": "createContainer", "path": "/bin/hook"}]);
        let edits = json!({"env": ["A=new"], "mounts": mounts, "hooks": hooks, "additionalGids": [0, 5, 44]});
        let document = applied(edits).unwrap();
        assert_eq!(document["process"]["env"], json!(["AB=1", "A=new"]));
        assert_eq!(document["process"]["user"]["additionalGids"], json!([5, 44]));
        let parent =
            json!({"destination": "/opt/a", "type": "bind", "source": "/new", "options": ["ro", "bind"]});
        let other = json!({"destination": "/opt/a/c", "type": "bind", "source": "/c", "options": ["rbind"]});
        assert_eq!(document["mounts"], json!([parent, {"destination": "/opt/a/b"}, other]));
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
    fn a_specified_device_node_takes_only_its_mode_from_the_host() {
        use std::os::unix::fs::MetadataExt;

        let mode = std::fs::metadata("/dev/kmsg").map_or(0o666, |host| host.mode() & 0o777);
        for (node, expected) in [
            (json!({"path": "/dev/kmsg", "type": "c", "major": 9}), json!(["c", 9, mode])),
            (json!({"path": "/dev/zero", "hostPath": "", "major": 9}), json!(["c", 9, 0o666])),
            (json!({"path": "/dev/no-such-pipe", "type": "p"}), json!(["p", 0, 0o666])),
        ] {
            let document = applied(json!({"deviceNodes": [node]})).unwrap();
            let found = &document["linux"]["devices"][0];
            assert_eq!(json!([found["type"], found["major"], found["fileMode"]]), expected);
        }
        assert!(serde_json::from_value::<Edits>(json!({"newEdit": []})).is_err());
    }

    #[test]
    fn unsupported_edits_are_rejected() {
        for edits in [
            json!({"hooks": [{"hookName": "startContainer", "path": "/bin/hook"}]}),
            json!({"deviceNodes": [{"path": "/dev/file", "hostPath": "/etc/passwd"}]}),
            json!({"deviceNodes": [{"path": "/data/null", "hostPath": "/dev/null"}]}),
            json!({"netDevices": [{"hostInterfaceName": "eth1", "name": "net0"}]}),
            json!({"intelRdt": {"closID": "gold"}}),
            json!({"env": ["A"]}),
            json!({"deviceNodes": [{"path": "/dev/null", "type": "b"}]}),
            json!({"deviceNodes": [{"path": "/dev/null", "type": "x"}]}),
        ] {
            assert!(applied(edits.clone()).is_err(), "{edits}");
        }
    }
}
