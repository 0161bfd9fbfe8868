//! Maintains `/var/log/containers`: one symlink per container, whose name identifies the container to log
//! collectors.

use std::{
    collections::{BTreeMap, HashMap},
    ffi::OsString,
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use crate::{
    cri::{labels, v1},
    host_paths, limits,
};

/// A link to the log of one container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    name: OsString,
    target: PathBuf,
}

impl Link {
    /// Builds a container's link from its labels, using the kubelet's naming. Returns `None` for containers
    /// that do not belong to a pod.
    pub fn new(id: &str, of: &HashMap<String, String>, restarts: u32) -> Option<Self> {
        let [pod, namespace, uid, container] =
            [labels::POD_NAME, labels::POD_NAMESPACE, labels::POD_UID, labels::CONTAINER_NAME]
                .map(|key| of.get(key).filter(|value| !value.contains('/')));
        let (pod, namespace, uid, container) = (pod?, namespace?, uid?, container?);
        let stem = format!("{pod}_{namespace}_{container}-{id}");
        let stem = stem.get(..limits::FILE_NAME_BYTES_MAX - ".log".len()).unwrap_or(&stem);
        let target = format!("{}/pods/{namespace}_{pod}_{uid}/{container}/{restarts}.log", host_paths::LOGS);
        Some(Self { name: format!("{stem}.log").into(), target: target.into() })
    }

    /// Whether the link leads to a pod's log. Administrators add other links, so that collectors read them.
    fn is_own(&self) -> bool {
        self.target.starts_with(Path::new(host_paths::LOGS).join("pods"))
    }

    /// Creates the link in `dir`. Succeeds if it already exists.
    pub fn create(&self, dir: &Path) -> io::Result<()> {
        match symlink(&self.target, dir.join(&self.name)) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            result => result,
        }
    }
}

/// The links in a directory, with their targets.
pub fn list(dir: &Path) -> Vec<Link> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let link = |entry: fs::DirEntry| {
        Some(Link { target: fs::read_link(entry.path()).ok()?, name: entry.file_name() })
    };
    entries.filter_map(link).collect()
}

/// Removes stale links and creates missing ones. The caller must list the existing links (`present`) before
/// it lists `containers`. Otherwise a new container's link could be removed as stale.
pub fn reconcile(dir: &Path, present: Vec<Link>, containers: &[v1::Container]) -> io::Result<()> {
    let link = |c: &v1::Container| Link::new(&c.id, &c.labels, c.metadata.as_ref()?.attempt);
    // Truncating a long link name can cut off the container ID, so several instances of a container may share
    // a name. The newest instance then gets the link.
    let mut oldest_first: Vec<_> = containers.iter().collect();
    oldest_first.sort_by_key(|c| c.metadata.as_ref().map(|metadata| metadata.attempt));
    let mut missing: BTreeMap<OsString, Link> =
        oldest_first.into_iter().filter_map(link).map(|link| (link.name.clone(), link)).collect();
    for link in present {
        if missing.get(&link.name) == Some(&link) {
            missing.remove(&link.name);
        } else if link.is_own() || !dir.join(&link.name).exists() {
            fs::remove_file(dir.join(link.name))?;
        }
    }
    missing.values().try_for_each(|link| link.create(dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(id: &str, pod: &str, attempt: u32) -> v1::Container {
        let labels = [
            (labels::POD_NAME, pod),
            (labels::POD_NAMESPACE, "ns"),
            (labels::POD_UID, "u"),
            (labels::CONTAINER_NAME, "c"),
        ];
        v1::Container {
            id: id.into(),
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            metadata: Some(v1::ContainerMetadata { name: "c".into(), attempt }),
            ..v1::Container::default()
        }
    }

    #[test]
    fn other_links_stay_until_they_dangle() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        symlink("file", dir.path().join("kept.log")).unwrap();
        symlink("missing", dir.path().join("dangling.log")).unwrap();
        reconcile(dir.path(), list(dir.path()), &[]).unwrap();
        assert_eq!(list(dir.path()), [Link { name: "kept.log".into(), target: "file".into() }]);
    }

    #[test]
    fn links_follow_the_containers() {
        let dir = tempfile::tempdir().unwrap();
        let after = |containers: &[v1::Container]| {
            reconcile(dir.path(), list(dir.path()), containers).unwrap();
            list(dir.path())
        };
        assert_eq!(after(&[container("1a", "web", 0), container("2b", "web", 1)]).len(), 2);
        let kept = Link { name: "web_ns_c-2b.log".into(), target: "/var/log/pods/ns_web_u/c/1.log".into() };
        assert_eq!(after(&[container("2b", "web", 1), container("3c", "../out", 0)]), [kept]);
        let long = "p".repeat(253);
        let links = after(&[container("2b", &long, 1), container("1a", &long, 0)]);
        assert!(matches!(&links[..], [one] if one.name.len() == 255 && one.target.ends_with("1.log")));
    }
}
