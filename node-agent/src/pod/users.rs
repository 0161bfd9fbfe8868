//! Allocates host ID ranges for pod user namespaces (`hostUsers: false`).
//!
//! Each pod with a user namespace gets a unique ID range, which is stored in the pod's directory in the
//! kubelet's file format. The range stays reserved until the directory is removed, after the pod's processes
//! have exited. These files are the only state, so allocations survive an agent restart.

use std::{collections::BTreeSet, fs, io, path::Path};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{cri::v1, host, options::Options, spec};

/// Number of IDs per pod. Matches upstream's default and covers the IDs commonly used in images.
const IDS: u32 = 1 << 16;
/// The indexes of the host ID ranges that can be allocated to pods. Excludes the first range, which holds the
/// host's users, and the last, which contains the invalid ID `u32::MAX`.
const RANGES: std::ops::Range<u32> = 1..(u32::MAX / IDS);
/// The name of the mappings file in a pod's directory.
const FILE: &str = "userns";

/// Serializes allocation, so that two pods cannot pick the same range.
static CHOOSING: Mutex<()> = Mutex::new(());

/// The contents of the mappings file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mappings {
    uid_mappings: Vec<Mapping>,
    gid_mappings: Vec<Mapping>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mapping {
    host_id: u32,
    container_id: u32,
    length: u32,
}

impl Mapping {
    fn of(range: u32) -> Self {
        Self { host_id: range * IDS, container_id: 0, length: IDS }
    }

    /// Returns the index of this mapping's range, if it is valid.
    fn range(self) -> Option<u32> {
        let range = self.host_id / IDS;
        (RANGES.contains(&range) && self == Self::of(range)).then_some(range)
    }
}

/// Returns a pod's CRI user namespace, or `None` if it uses the host's. The first call allocates the ID
/// range.
pub fn of(pod: &Pod, options: &Options) -> io::Result<Option<v1::UserNamespace>> {
    if spec::of(pod).host_users != Some(false) {
        return Ok(None);
    }
    let range = choose(&options.pod_dir(spec::uid(pod)))?;
    let Mapping { host_id, container_id, length } = Mapping::of(range);
    let ids = vec![v1::IdMapping { host_id, container_id, length }];
    Ok(Some(v1::UserNamespace { mode: v1::NamespaceMode::Pod as i32, uids: ids.clone(), gids: ids }))
}

/// Returns the index of a pod's host ID range, allocating one if needed. Scans the other pods' directories
/// for ranges in use.
fn choose(pod_dir: &Path) -> io::Result<u32> {
    let _choosing = CHOOSING.lock();
    if let Some(range) = read(pod_dir)? {
        return Ok(range);
    }
    fs::create_dir_all(pod_dir)?;
    let mut taken = BTreeSet::new();
    for entry in fs::read_dir(pod_dir.parent().unwrap_or(pod_dir))? {
        taken.extend(read(&entry?.path())?);
    }
    let [users, groups] = ["/etc/subuid", "/etc/subgid"].map(|path| host::read_system_file(Path::new(path)));
    let free = pool(&users?, &groups?)?.find(|range| !taken.contains(range));
    let range =
        free.ok_or_else(|| io::Error::other("could not find an empty slot to allocate a user namespace"))?;
    write(pod_dir, range)?;
    Ok(range)
}

/// Returns the ranges to allocate from, given the contents of `/etc/subuid` and `/etc/subgid`: those that
/// are reserved for `kubelet`, or else all.
fn pool(users: &str, groups: &str) -> io::Result<std::ops::Range<u32>> {
    let entries = |text: &str| -> Vec<String> {
        text.lines().filter_map(|line| line.trim().strip_prefix("kubelet:")).map(str::to_owned).collect()
    };
    let parse = |entry: &str| {
        let (first, count) = entry.split_once(':')?;
        let (first, count) = (first.parse::<u32>().ok()?, count.parse::<u32>().ok()?);
        let is_valid = first >= IDS && first.is_multiple_of(IDS) && count.is_multiple_of(IDS);
        is_valid.then(|| first / IDS..RANGES.end.min(first / IDS + count / IDS))
    };
    let found = match (entries(users).as_slice(), entries(groups).as_slice()) {
        ([], []) => Some(RANGES),
        ([one], [other]) if one == other => parse(one),
        _ => None,
    };
    let rule =
        "/etc/subuid and /etc/subgid must have the same single kubelet entry, in nonzero multiples of 65536";
    found.ok_or_else(|| io::Error::other(rule))
}

fn read(pod_dir: &Path) -> io::Result<Option<u32>> {
    let path = pod_dir.join(FILE);
    let text = match fs::read(&path) {
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        text => text?,
    };
    let wrong = |why: &str| {
        io::Error::other(format!("invalid user namespace mappings file {}: {why}", path.display()))
    };
    let mappings: Mappings = api::json::from_slice(&text).map_err(|e| wrong(&e.to_string()))?;
    match mappings.uid_mappings[..] {
        [one] if mappings.gid_mappings == [one] => {
            one.range().map(Some).ok_or_else(|| wrong("not a valid pod ID range"))
        }
        _ => Err(wrong("UID and GID mappings must be a single identical range")),
    }
}

/// Writes the mappings durably. They must survive a power failure, because files in the pod's volumes may
/// still be owned by IDs in this range.
fn write(pod_dir: &Path, range: u32) -> io::Result<()> {
    let ids = vec![Mapping::of(range)];
    let text = serde_json::to_vec(&Mappings { uid_mappings: ids.clone(), gid_mappings: ids })?;
    durable_file::write(&pod_dir.join(FILE), text)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn no_two_pods_have_the_same_ids_also_after_a_restart() {
        let root = tempfile::tempdir().unwrap();
        let options = Options { root_dir: root.path().into(), ..Options::default() };
        let pod = |uid: &str, host: bool| -> Pod {
            let spec = json!({"hostUsers": host, "containers": []});
            serde_json::from_value(json!({"metadata": {"uid": uid}, "spec": spec})).unwrap()
        };
        let first = |uid: &str| of(&pod(uid, false), &options).unwrap().unwrap().uids[0].host_id;
        assert_eq!([first("a"), first("b"), first("a")], [65_536, 131_072, 65_536]);
        assert_eq!(of(&pod("c", true), &options).unwrap(), None);
        // A range can be reused once its pod's directory is removed.
        fs::remove_dir_all(options.pod_dir("a")).unwrap();
        assert_eq!([first("d"), first("e")], [65_536, 196_608]);

        let text = fs::read_to_string(options.pod_dir("d").join(FILE)).unwrap();
        let ids = json!([{"hostId": 65536, "containerId": 0, "length": 65536}]);
        let written: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(written, json!({"uidMappings": ids, "gidMappings": ids}));
        // Allocation fails if a mappings file is corrupt, because its pod could be using any range.
        fs::write(options.pod_dir("b").join(FILE), "{").unwrap();
        assert!(of(&pod("f", false), &options).unwrap_err().to_string().contains("invalid user namespace"));
    }

    #[test]
    fn ids_come_from_the_subordinate_range_of_the_kubelet_user() {
        for (users, groups, expected) in [
            ("ann:100000:65536", "", Some(RANGES)),
            ("kubelet:655360:131072\n", "kubelet:655360:131072", Some(10..12)),
            ("kubelet:655360:131072", "", None),
            ("kubelet:100000:65536", "kubelet:100000:65536", None),
            ("kubelet:0:65536", "kubelet:0:65536", None),
        ] {
            assert_eq!(pool(users, groups).ok(), expected, "{users}");
        }
    }
}
