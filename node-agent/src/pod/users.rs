//! User namespaces for pods (`hostUsers: false`): which ids of the host a pod's users have.
//!
//! Each such pod has a range that no other pod has. It is written into the pod's directory, in upstream's format, and belongs to the pod as long as
//! that directory is there: longer than anything of the pod runs. What is written is all that is known, so a restart of the agent forgets nothing.

use std::{collections::BTreeSet, fs, io, path::Path};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{cri::v1, options::Options, spec};

/// Ids that one pod has, as upstream gives it by default: as many as files of images commonly use.
const IDS: u32 = 1 << 16;
/// The ranges: the first one has the host's own users, and the last one the number that means nobody.
const RANGES: std::ops::Range<u32> = 1..(u32::MAX / IDS);
/// Name of the file in the directory of a pod.
const FILE: &str = "userns";

/// One pod chooses at a time, so that no two find the same range free.
static CHOOSING: Mutex<()> = Mutex::new(());

/// What the file has.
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

    /// The range that this is.
    fn range(self) -> Option<u32> {
        let range = self.host_id / IDS;
        (RANGES.contains(&range) && self == Self::of(range)).then_some(range)
    }
}

/// What the runtime is told of a pod's users: nothing if they are the host's. The first call for a pod chooses them.
pub fn of(pod: &Pod, options: &Options) -> io::Result<Option<v1::UserNamespace>> {
    if spec::of(pod).host_users != Some(false) {
        return Ok(None);
    }
    let range = choose(&options.pod_dir(spec::uid(pod)))?;
    let Mapping { host_id, container_id, length } = Mapping::of(range);
    let ids = vec![v1::IdMapping { host_id, container_id, length }];
    Ok(Some(v1::UserNamespace { mode: v1::NamespaceMode::Pod as i32, uids: ids.clone(), gids: ids }))
}

/// The range of a pod, by its directory. All pods' directories are beside it.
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
    let free = RANGES.into_iter().find(|range| !taken.contains(range));
    let range =
        free.ok_or_else(|| io::Error::other("could not find an empty slot to allocate a user namespace"))?;
    write(pod_dir, range)?;
    Ok(range)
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
    let mappings: Mappings = serde_json::from_slice(&text).map_err(|e| wrong(&e.to_string()))?;
    match mappings.uid_mappings[..] {
        [one] if mappings.gid_mappings == [one] => {
            one.range().map(Some).ok_or_else(|| wrong("this is no range of a pod"))
        }
        _ => Err(wrong("users and groups must have one range, and the same")),
    }
}

/// Writes it so that it is there after a power failure: files in volumes may have owners of this range by then.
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
        // Its directory goes when nothing of it is left; then others may have its range.
        fs::remove_dir_all(options.pod_dir("a")).unwrap();
        assert_eq!([first("d"), first("e")], [65_536, 196_608]);

        let text = fs::read_to_string(options.pod_dir("d").join(FILE)).unwrap();
        let ids = json!([{"hostId": 65536, "containerId": 0, "length": 65536}]);
        let written: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(written, json!({"uidMappings": ids, "gidMappings": ids}));
        // What cannot be read could be anybody's range.
        fs::write(options.pod_dir("b").join(FILE), "{").unwrap();
        assert!(of(&pod("f", false), &options).unwrap_err().to_string().contains("invalid user namespace"));
    }
}
