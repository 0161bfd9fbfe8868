//! Describes a pod's CSI volume and converts it to request parameters. Performs no I/O.

use std::collections::{BTreeMap, HashMap};

use client::{attachments::digest, refs};
use k8s_openapi::api::{
    core::v1::{self as core, PersistentVolume, Pod, SecretReference},
    storage::v1::CSIDriver,
};
use proto::csi as v1;
use v1::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume, access_mode::Mode as Access};

use super::{Error, driver::Capabilities};
use crate::spec;

/// The volume mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// A mounted filesystem.
    #[default]
    Filesystem,
    /// A raw block device.
    Block,
}

/// The volume lifecycle mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lifecycle {
    /// The volume exists until its PersistentVolume is deleted.
    #[default]
    Persistent,
    /// The volume is defined inline and exists as long as its pod.
    Ephemeral,
}

impl Lifecycle {
    /// Returns the name used in a CSIDriver's `volumeLifecycleModes`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Persistent => "Persistent",
            Self::Ephemeral => "Ephemeral",
        }
    }
}

/// A persistent or inline CSI volume.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Volume {
    /// The driver name.
    pub driver: String,
    /// The driver's volume handle.
    pub handle: String,
    /// The name of the PersistentVolume or inline volume.
    pub name: String,
    /// The lifecycle mode.
    pub lifecycle: Lifecycle,
    /// The volume mode.
    pub mode: Mode,
    /// Whether the volume is published read-only.
    pub read_only: bool,
    /// The filesystem type, such as `ext4`. If empty, the driver chooses.
    pub fs_type: String,
    /// Opaque attributes passed to the driver.
    pub attributes: HashMap<String, String>,
    /// Mount options.
    pub mount_options: Vec<String>,
    /// Access modes, such as `ReadWriteOnce`.
    pub access_modes: Vec<String>,
    /// The Secret for `NodeStageVolume`.
    pub stage_secret: Option<SecretReference>,
    /// The Secret for `NodePublishVolume`.
    pub publish_secret: Option<SecretReference>,
    /// The Secret for `NodeExpandVolume`.
    pub expand_secret: Option<SecretReference>,
}

impl Volume {
    /// Converts a PersistentVolume. Returns `None` if it is not a CSI volume.
    pub fn of_persistent(volume: &PersistentVolume, read_only: bool) -> Option<Self> {
        let spec = volume.spec.as_ref()?;
        let source = spec.csi.clone()?;
        Some(Self {
            driver: source.driver,
            handle: source.volume_handle,
            name: refs::name(volume).to_owned(),
            lifecycle: Lifecycle::Persistent,
            mode: if spec.volume_mode.as_deref() == Some("Block") { Mode::Block } else { Mode::Filesystem },
            read_only,
            fs_type: source.fs_type.unwrap_or_default(),
            attributes: source.volume_attributes.into_iter().flatten().collect(),
            mount_options: spec.mount_options.clone().unwrap_or_default(),
            access_modes: spec.access_modes.clone().unwrap_or_default(),
            stage_secret: source.node_stage_secret_ref,
            publish_secret: source.node_publish_secret_ref,
            expand_secret: source.node_expand_secret_ref,
        })
    }

    /// Reads an inline (ephemeral) CSI volume of a pod.
    pub fn of_pod(pod: &Pod, volume: &core::Volume) -> Option<Self> {
        let source = volume.csi.clone()?;
        let secret = source.node_publish_secret_ref.map(|secret| SecretReference {
            name: Some(secret.name),
            namespace: Some(spec::namespace(pod).to_owned()),
        });
        Some(Self {
            driver: source.driver,
            handle: format!("csi-{}", digest(&[spec::uid(pod), &volume.name])),
            name: volume.name.clone(),
            lifecycle: Lifecycle::Ephemeral,
            mode: Mode::Filesystem,
            read_only: source.read_only.unwrap_or(false),
            fs_type: source.fs_type.unwrap_or_default(),
            attributes: source.volume_attributes.into_iter().flatten().collect(),
            publish_secret: secret,
            ..Self::default()
        })
    }

    /// Returns the CSI volume capability.
    pub fn capability(&self, capabilities: Capabilities, group: Option<u32>) -> v1::VolumeCapability {
        let access = match self.mode {
            Mode::Block => AccessType::Block(BlockVolume {}),
            Mode::Filesystem => AccessType::Mount(MountVolume {
                fs_type: self.fs_type.clone(),
                mount_flags: self.mount_options.clone(),
                volume_mount_group: group
                    .filter(|_| capabilities.mount_group)
                    .map(|group| group.to_string())
                    .unwrap_or_default(),
            }),
        };
        let mode = self.access(capabilities.multi_writer) as i32;
        v1::VolumeCapability { access_type: Some(access), access_mode: Some(AccessMode { mode }) }
    }

    /// Converts the access mode. As upstream, only the first one is used.
    fn access(&self, multi_writer: bool) -> Access {
        match (self.access_modes.first().map_or("ReadWriteOnce", String::as_str), multi_writer) {
            ("ReadWriteOnce", true) => Access::SingleNodeMultiWriter,
            ("ReadWriteOncePod", true) => Access::SingleNodeSingleWriter,
            ("ReadWriteOnce" | "ReadWriteOncePod", false) => Access::SingleNodeWriter,
            ("ReadOnlyMany", _) => Access::MultiNodeReaderOnly,
            ("ReadWriteMany", _) => Access::MultiNodeMultiWriter,
            _ => Access::Unknown,
        }
    }

    /// Whether the agent applies `fsGroup` ownership, according to the driver's `fsGroupPolicy`.
    pub fn is_owned_by_group(&self, driver: Option<&CSIDriver>, capabilities: Capabilities) -> bool {
        if self.read_only || self.mode == Mode::Block || capabilities.mount_group {
            return false;
        }
        match driver.and_then(|driver| driver.spec.fs_group_policy.as_deref()) {
            Some("None") => false,
            Some("File") => true,
            _ => {
                let is_one_nodes = self
                    .access_modes
                    .iter()
                    .any(|mode| matches!(mode.as_str(), "ReadWriteOnce" | "ReadWriteOncePod"));
                !self.fs_type.is_empty() && (self.lifecycle == Lifecycle::Ephemeral || is_one_nodes)
            }
        }
    }

    /// Checks that the driver supports this volume's lifecycle mode.
    pub fn check(&self, driver: Option<&CSIDriver>) -> Result<(), Error> {
        let mode = self.lifecycle.as_str();
        let Some(driver) = driver else {
            return match self.lifecycle {
                Lifecycle::Persistent => Ok(()),
                Lifecycle::Ephemeral => Err(Error::NoDriverObject(mode, self.driver.clone())),
            };
        };
        let modes = driver.spec.volume_lifecycle_modes.as_deref().filter(|modes| !modes.is_empty());
        let is_there =
            modes.map_or(self.lifecycle == Lifecycle::Persistent, |modes| modes.iter().any(|m| m == mode));
        let only = modes.unwrap_or_default().to_vec();
        if is_there { Ok(()) } else { Err(Error::Lifecycle(mode, self.driver.clone(), only)) }
    }

    /// Returns the pod information for drivers that set `podInfoOnMount`.
    pub fn pod_facts(&self, pod: &Pod) -> BTreeMap<String, String> {
        let account = spec::of(pod).service_account_name.as_deref().unwrap_or("");
        let is_ephemeral = (self.lifecycle == Lifecycle::Ephemeral).to_string();
        [
            ("pod.name", spec::name(pod)),
            ("pod.namespace", spec::namespace(pod)),
            ("pod.uid", spec::uid(pod)),
            ("serviceAccount.name", account),
            ("ephemeral", &is_ephemeral),
        ]
        .map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.to_owned()))
        .into()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn persistent(more: Value) -> Volume {
        let mut spec = json!({"csi": {"driver": "d", "volumeHandle": "h", "fsType": "ext4"}, "accessModes": ["ReadWriteOnce"]});
        for (key, value) in more.as_object().unwrap() {
            spec[key] = value.clone();
        }
        let volume = serde_json::from_value(json!({"metadata": {"name": "pv"}, "spec": spec})).unwrap();
        Volume::of_persistent(&volume, false).unwrap()
    }

    fn driver(spec: Value) -> CSIDriver {
        serde_json::from_value(json!({"metadata": {"name": "d"}, "spec": spec})).unwrap()
    }

    #[test]
    fn access_modes_are_those_of_the_protocol() {
        let table = [
            ("ReadWriteOnce", Access::SingleNodeWriter, Access::SingleNodeMultiWriter),
            ("ReadWriteOncePod", Access::SingleNodeWriter, Access::SingleNodeSingleWriter),
            ("ReadOnlyMany", Access::MultiNodeReaderOnly, Access::MultiNodeReaderOnly),
            ("ReadWriteMany", Access::MultiNodeMultiWriter, Access::MultiNodeMultiWriter),
        ];
        for (mode, plain, multi) in table {
            let volume = persistent(json!({"accessModes": [mode]}));
            assert_eq!((volume.access(false), volume.access(true)), (plain, multi), "{mode}");
        }
    }

    #[test]
    fn ownership_follows_the_fs_group_policy() {
        let owned = |more: Value, policy: Option<&str>| {
            let driver = policy.map(|policy| driver(json!({"fsGroupPolicy": policy})));
            persistent(more).is_owned_by_group(driver.as_ref(), Capabilities::default())
        };
        let usual = Some("ReadWriteOnceWithFSType");
        assert!(owned(json!({}), None) && owned(json!({}), usual) && owned(json!({}), Some("File")));
        assert!(!owned(json!({}), Some("None")));
        for (mode, is_owned) in
            [("ReadWriteOncePod", true), ("ReadWriteMany", false), ("ReadOnlyMany", false)]
        {
            let modes = json!({"accessModes": [mode]});
            assert_eq!(owned(modes.clone(), usual), is_owned, "{mode}");
            assert!(owned(modes, Some("File")), "{mode}");
        }
        assert!(!owned(json!({"csi": {"driver": "d", "volumeHandle": "h"}}), usual));
        assert!(!owned(json!({"volumeMode": "Block"}), Some("File")));
        let own = Capabilities { mount_group: true, ..Capabilities::default() };
        assert!(!persistent(json!({})).is_owned_by_group(None, own));
    }

    #[test]
    fn a_driver_serves_only_its_declared_lifecycle_modes() {
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}})).unwrap();
        let inline = serde_json::from_value(json!({"name": "v", "csi": {"driver": "d"}})).unwrap();
        let (inline, lasting) = (Volume::of_pod(&pod, &inline).unwrap(), persistent(json!({})));
        assert_eq!(inline.handle, format!("csi-{}", digest(&["uv"])));
        let both = driver(json!({"volumeLifecycleModes": ["Persistent", "Ephemeral"]}));
        assert!(lasting.check(None).is_ok() && lasting.check(Some(&both)).is_ok());
        assert!(inline.check(Some(&both)).is_ok());
        assert!(inline.check(None).unwrap_err().to_string().contains("no CSIDriver object"));
        let lasting_only = driver(json!({"volumeLifecycleModes": ["Persistent"]}));
        assert!(
            inline.check(Some(&lasting_only)).unwrap_err().to_string().contains("only supports [Persistent]")
        );
        assert_eq!(inline.pod_facts(&pod)["csi.storage.k8s.io/ephemeral"], "true");
    }
}
