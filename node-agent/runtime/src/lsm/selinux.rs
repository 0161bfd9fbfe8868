//! Selects the SELinux labels for a container's processes and files.
//!
//! A label has the form `user:role:type:level`. The host policy defines the default container labels, and a
//! container can override each part. The level isolates a container from other containers' files. It defaults
//! to the pod's level, which is unique on the node.
//!
//! Privileged containers, and containers without SELinux options, get no label. As in upstream Kubernetes,
//! the options are ignored on a kernel without SELinux, because the same manifests run on all kinds of nodes.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use proto::cri::{
    ContainerConfig, LinuxContainerSecurityContext as Security, PodSandboxConfig, SeLinuxOption,
};

use crate::error::{Error, Result};

/// Number of MCS categories available to containers: `c0` to `c1023`.
const CATEGORIES: u64 = 1024;
/// The SELinux MCS level for files that every container may access.
const SHARED_LEVEL: &str = "s0";

/// The level of SELinux support on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SeLinux {
    /// SELinux is not enabled, or no policy is loaded.
    Disabled,
    /// The policy defines no container labels.
    WithoutContainers,
    /// SELinux is enabled, with these default container labels.
    Enabled(Box<Labels>),
}

/// The labels of one container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Labels {
    /// The label for the container's processes.
    pub process: Label,
    /// The label for the container's root file system and volumes.
    pub file: Label,
}

/// An SELinux label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Label {
    user: String,
    role: String,
    kind: String,
    level: String,
}

impl Label {
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(4, ':').map(str::to_string);
        Some(Self { user: parts.next()?, role: parts.next()?, kind: parts.next()?, level: parts.next()? })
    }

    /// Returns this label with the MCS level `s0`, for files that all containers in a pod must access
    /// regardless of their own levels.
    pub fn shared(&self) -> Self {
        Self { level: SHARED_LEVEL.into(), ..self.clone() }
    }
}

impl std::fmt::Display for Label {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(to, "{}:{}:{}:{}", self.user, self.role, self.kind, self.level)
    }
}

impl SeLinux {
    /// Detects SELinux support from the kernel and the policy files.
    pub fn detect() -> Self {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        // Until a policy is loaded every process has this label.
        let has_policy = read("/proc/self/attr/current").trim_end_matches(['\0', '\n']) != "kernel";
        if !Path::new("/sys/fs/selinux/enforce").exists() || !has_policy {
            return Self::Disabled;
        }
        let config = read("/etc/selinux/config");
        let policy = setting(&config, "SELINUXTYPE").unwrap_or("targeted");
        let files = [
            "/usr/share/containers/selinux/contexts",
            &format!("/etc/selinux/{policy}/contexts/lxc_contexts"),
        ];
        let mut found = files.into_iter().map(|path| Self::of_contexts(&read(path)));
        found.find(|found| *found != Self::WithoutContainers).unwrap_or(Self::WithoutContainers)
    }

    /// Parses the contents of a policy's `lxc_contexts` file.
    pub fn of_contexts(text: &str) -> Self {
        let label = |name| setting(text, name).and_then(Label::parse);
        match (label("process"), label("file")) {
            (Some(process), Some(file)) => Self::Enabled(Box::new(Labels { process, file })),
            _ => Self::WithoutContainers,
        }
    }

    /// Returns a container's SELinux labels. `pod_level` is the MCS level to use if the container specifies
    /// none.
    pub fn labels(&self, security: &Security, pod_level: &str) -> Result<Option<Labels>> {
        // Many charts set `seLinuxOptions: {}`, which is treated as unset.
        let requested =
            security.selinux_options.as_ref().filter(|requested| **requested != SeLinuxOption::default());
        let Some(requested) = requested.filter(|_| !security.privileged) else {
            return Ok(None);
        };
        let Labels { process, file } = match self {
            Self::Disabled => return Ok(None),
            Self::WithoutContainers => {
                let why = "the SELinux policy of this node has no labels for containers (package container-selinux)";
                return Err(Error::Invalid(why.into()));
            }
            Self::Enabled(labels) => &**labels,
        };
        let user = part("user", &requested.user, &process.user, "_.-")?;
        let level = part("level", &requested.level, pod_level, ":,.-")?;
        let process = Label {
            role: part("role", &requested.role, &process.role, "_.-")?,
            kind: part("type", &requested.r#type, &process.kind, "_.-")?,
            user: user.clone(),
            level: level.clone(),
        };
        Ok(Some(Labels { process, file: Label { user, level, ..file.clone() } }))
    }
}

/// Validates one part of a label. Labels are used in mount options, so only letters, digits and `others` are
/// allowed.
fn part(name: &str, requested: &str, otherwise: &str, others: &str) -> Result<String> {
    let text = if requested.is_empty() { otherwise } else { requested };
    if text.is_empty() || !text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c)) {
        return Err(Error::Invalid(format!("{text:?} is not a valid SELinux {name}")));
    }
    Ok(text.to_string())
}

/// The value in a line such as `name = "value"`.
fn setting<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = text.lines().filter_map(|line| line.split_once('='));
    pairs.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim().trim_matches('"'))
}

/// Returns the MCS level that a pod requests, which must not become another pod's default.
pub fn level_of_pod(config: &PodSandboxConfig) -> Option<String> {
    Some(config.linux.as_ref()?.security_context.as_ref()?.selinux_options.as_ref()?.level.clone())
}

/// Like [`level_of_pod`], for a container.
pub fn level_of_container(config: &ContainerConfig) -> Option<String> {
    Some(config.linux.as_ref()?.security_context.as_ref()?.selinux_options.as_ref()?.level.clone())
}

/// Returns an SELinux MCS level with two categories that is not in `taken`. The search starts at a random
/// position, so that concurrently created pods get different levels.
pub fn free_level(random: u32, taken: &BTreeSet<String>) -> String {
    let numbers = (0..CATEGORIES * CATEGORIES).map(|step| u64::from(random) + step);
    let pairs = numbers.map(|number| (number / CATEGORIES % CATEGORIES, number % CATEGORIES));
    let mut levels = pairs.filter(|(a, b)| a != b).map(|(a, b)| format!("s0:c{},c{}", a.min(b), a.max(b)));
    levels.find(|level| !taken.contains(level)).expect("a node has fewer than half a million pods")
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTEXTS: &str = "process = \"system_u:system_r:container_t:s0\"\n\
        ro_file=\"system_u:object_r:container_ro_file_t:s0\"\nfile = \"system_u:object_r:container_file_t:s0\"\n";

    fn requesting([user, role, kind, level]: [&str; 4]) -> Security {
        let requested =
            SeLinuxOption { user: user.into(), role: role.into(), r#type: kind.into(), level: level.into() };
        Security { selinux_options: Some(requested), ..Security::default() }
    }

    #[test]
    fn options_override_parts_of_the_default_labels() {
        let node = SeLinux::of_contexts(CONTEXTS);
        for (requested, process, file) in [
            (
                ["", "", "container_t", ""],
                "system_u:system_r:container_t:s0:c1,c2",
                "system_u:object_r:container_file_t:s0:c1,c2",
            ),
            (
                ["", "", "", "s0:c7,c9"],
                "system_u:system_r:container_t:s0:c7,c9",
                "system_u:object_r:container_file_t:s0:c7,c9",
            ),
            (["a_u", "b_r", "spc_t", ""], "a_u:b_r:spc_t:s0:c1,c2", "a_u:object_r:container_file_t:s0:c1,c2"),
        ] {
            let labels = node.labels(&requesting(requested), "s0:c1,c2").unwrap().unwrap();
            assert_eq!([labels.process.to_string(), labels.file.to_string()], [process, file]);
            assert!(labels.file.shared().to_string().ends_with(":container_file_t:s0"));
        }
        assert_eq!(node.labels(&requesting([""; 4]), "s0:c1,c2").unwrap(), None);
        assert_eq!(
            node.labels(&Security { privileged: true, ..requesting(["", "", "", "s0"]) }, "s0:c1,c2")
                .unwrap(),
            None
        );
    }

    #[test]
    fn labels_that_cannot_be_given_are_refused() {
        let node = SeLinux::of_contexts(CONTEXTS);
        for requested in [["", "", "", "s0\",upperdir=/etc"], ["a:b", "", "", ""], ["", "", "a,b", ""]] {
            assert!(node.labels(&requesting(requested), "s0").is_err(), "{requested:?}");
        }
        let refused = SeLinux::of_contexts("").labels(&requesting(["", "", "", "s0"]), "s0").unwrap_err();
        assert!(refused.chain().contains("container-selinux"));
        assert_eq!(SeLinux::Disabled.labels(&requesting(["", "", "", "s0"]), "s0").unwrap(), None);
    }

    #[test]
    fn pods_get_levels_of_their_own() {
        let mut taken = BTreeSet::new();
        for expected in ["s0:c0,c1", "s0:c0,c2", "s0:c0,c3"] {
            let level = free_level(0, &taken);
            assert_eq!(level, expected);
            taken.insert(level);
        }
        assert_eq!(free_level(u32::MAX, &taken), "s0:c0,c4");
    }

    #[test]
    fn requested_levels_are_not_free() {
        let options = |level: &str| Some(SeLinuxOption { level: level.into(), ..SeLinuxOption::default() });
        let (mut pod, mut container) = (PodSandboxConfig::default(), ContainerConfig::default());
        let of_pod = pod.linux.get_or_insert_default().security_context.get_or_insert_default();
        of_pod.selinux_options = options("s0:c0,c1");
        let of_container = container.linux.get_or_insert_default().security_context.get_or_insert_default();
        of_container.selinux_options = options("s0:c0,c2");
        let taken: BTreeSet<String> =
            level_of_pod(&pod).into_iter().chain(level_of_container(&container)).collect();
        assert_eq!(free_level(0, &taken), "s0:c0,c3");
    }
}
