//! SELinux: the labels of a container's processes and of its files.
//!
//! A label is `user:role:type:level`. The policy of the machine says which ones containers have, and a container may ask for other parts. Its level
//! keeps it from the files of other containers; if it asks for none it gets that of its pod, which no other pod of the node has.
//!
//! Containers that ask for nothing get no label, and neither do privileged ones. On a kernel without SELinux labels mean nothing, as in every
//! Kubernetes: manifests carry them to all kinds of nodes.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use proto::cri::{LinuxContainerSecurityContext as Security, SeLinuxOption};

use crate::error::{Error, Result};

/// Categories that policies have for containers: `c0` to `c1023`.
const CATEGORIES: u64 = 1024;
/// The level whose files every container may use.
const SHARED_LEVEL: &str = "s0";

/// What this node can do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SeLinux {
    /// The kernel does not have it, or has no policy.
    Disabled,
    /// The policy says nothing of containers.
    WithoutContainers,
    /// The labels of containers, before their own wishes.
    Enabled(Box<Labels>),
}

/// The labels of one container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Labels {
    /// The label of its processes.
    pub process: Label,
    /// The label of its root file system and its volumes.
    pub file: Label,
}

/// One label.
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

    /// The same for files that all containers of a pod use, whatever level each has.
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
    /// Looks at the kernel and at the policy's files.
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

    /// From the text of a policy's `lxc_contexts`.
    pub fn of_contexts(text: &str) -> Self {
        let label = |name| setting(text, name).and_then(Label::parse);
        match (label("process"), label("file")) {
            (Some(process), Some(file)) => Self::Enabled(Box::new(Labels { process, file })),
            _ => Self::WithoutContainers,
        }
    }

    /// The labels of a container whose pod has this level.
    pub fn labels(&self, security: &Security, pod_level: &str) -> Result<Option<Labels>> {
        // Many charts write `seLinuxOptions: {}`, which asks for nothing.
        let wish = security.selinux_options.as_ref().filter(|wish| **wish != SeLinuxOption::default());
        let Some(wish) = wish.filter(|_| !security.privileged) else {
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
        let user = part("user", &wish.user, &process.user, "_.-")?;
        let level = part("level", &wish.level, pod_level, ":,.-")?;
        let process = Label {
            role: part("role", &wish.role, &process.role, "_.-")?,
            kind: part("type", &wish.r#type, &process.kind, "_.-")?,
            user: user.clone(),
            level: level.clone(),
        };
        Ok(Some(Labels { process, file: Label { user, level, ..file.clone() } }))
    }
}

/// A part of a label. It ends up in the options of mounts, so it has letters, digits and `others` only.
fn part(name: &str, wish: &str, otherwise: &str, others: &str) -> Result<String> {
    let text = if wish.is_empty() { otherwise } else { wish };
    if text.is_empty() || !text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c)) {
        return Err(Error::Invalid(format!("{text:?} is no {name} of an SELinux label")));
    }
    Ok(text.to_string())
}

/// The value in a line such as `name = "value"`.
fn setting<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = text.lines().filter_map(|line| line.split_once('='));
    pairs.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim().trim_matches('"'))
}

/// A level of two categories that is not taken. The search begins at a random number, so that pods that are made at once get different ones.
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

    fn asking([user, role, kind, level]: [&str; 4]) -> Security {
        let wish =
            SeLinuxOption { user: user.into(), role: role.into(), r#type: kind.into(), level: level.into() };
        Security { selinux_options: Some(wish), ..Security::default() }
    }

    #[test]
    fn wishes_replace_parts_of_the_policys_labels() {
        let node = SeLinux::of_contexts(CONTEXTS);
        for (wish, process, file) in [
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
            let labels = node.labels(&asking(wish), "s0:c1,c2").unwrap().unwrap();
            assert_eq!([labels.process.to_string(), labels.file.to_string()], [process, file]);
            assert!(labels.file.shared().to_string().ends_with(":container_file_t:s0"));
        }
        assert_eq!(node.labels(&asking([""; 4]), "s0:c1,c2").unwrap(), None);
        assert_eq!(
            node.labels(&Security { privileged: true, ..asking(["", "", "", "s0"]) }, "s0:c1,c2").unwrap(),
            None
        );
    }

    #[test]
    fn labels_that_cannot_be_given_are_refused() {
        let node = SeLinux::of_contexts(CONTEXTS);
        for wish in [["", "", "", "s0\",upperdir=/etc"], ["a:b", "", "", ""], ["", "", "a,b", ""]] {
            assert!(node.labels(&asking(wish), "s0").is_err(), "{wish:?}");
        }
        let refused = SeLinux::of_contexts("").labels(&asking(["", "", "", "s0"]), "s0").unwrap_err();
        assert!(refused.chain().contains("container-selinux"));
        assert_eq!(SeLinux::Disabled.labels(&asking(["", "", "", "s0"]), "s0").unwrap(), None);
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
}
