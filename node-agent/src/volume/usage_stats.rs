//! Usage statistics for volumes without a CSI driver.
//!
//! The values of a claim are filesystem statistics. If the volume has a project quota, they describe the
//! volume alone. Otherwise they describe the whole disk. The usage of a volume in the pod's directory is that
//! of its files.

use std::{
    collections::BTreeMap,
    io::{Seek, SeekFrom},
    os::unix::fs::FileTypeExt,
    path::PathBuf,
    sync::Arc,
};

use client::volumes;
use k8s_openapi::api::core::v1::{Pod, Volume};
use tokio::{task::JoinHandle, time::Instant};

use super::csi::{
    layout,
    maintenance::{Usage, Usages},
};
use crate::{limits, options::Options, spec, sys::tree};

/// Available, total and used amounts of bytes and of inodes.
type FilesystemStats = ([i64; 3], [i64; 3]);

/// Measures volumes on blocking threads.
#[derive(Default)]
pub(super) struct StatsCollector {
    /// Unfinished measurements of claims, by path. Measuring a volume on an unreachable file server blocks a
    /// thread indefinitely, so no new measurement starts while one is unfinished.
    claims: BTreeMap<PathBuf, JoinHandle<Option<FilesystemStats>>>,
    /// The unfinished walk of the volumes in pod directories, which can take longer than one period.
    walk: Option<JoinHandle<Usages>>,
    /// The result of the last finished walk.
    walked: Usages,
}

impl StatsCollector {
    /// Measures these pods' volumes and adds the results to `usages`.
    pub(super) async fn add(&mut self, options: &Options, pods: &[Arc<Pod>], usages: &mut Usages) {
        let mut walk = self.walk.take().unwrap_or_else(|| {
            let pods: Vec<_> =
                pods.iter().map(|pod| (Arc::clone(pod), options.pod_dir(spec::uid(pod)))).collect();
            tokio::task::spawn_blocking(move || walk_volumes(&pods))
        });
        self.claims.retain(|_, measurement| !measurement.is_finished());
        let mut begun = Vec::new();
        for pod in pods {
            for volume in spec::of(pod).volumes.iter().flatten() {
                let claim = volumes::claim_of(pod, volume);
                let place = super::path(&options.pod_dir(spec::uid(pod)), volume);
                if (claim.is_some() || volume.nfs.is_some()) && !self.claims.contains_key(&place) {
                    let at = place.clone();
                    begun.push((pod, volume, claim, place, tokio::task::spawn_blocking(move || read(&at))));
                }
            }
        }
        let deadline = Instant::now() + limits::VOLUME_FILL_TIMEOUT;
        for (pod, volume, claim, place, mut measurement) in begun {
            match tokio::time::timeout_at(deadline, &mut measurement).await {
                Ok(Ok(Some((bytes, inodes)))) => {
                    let usage = Usage {
                        volume: volume.name.clone(),
                        claim,
                        is_ephemeral_storage: false,
                        bytes,
                        inodes,
                    };
                    usages.entry(spec::uid(pod).to_owned()).or_default().push(usage);
                }
                Ok(_) => {}
                Err(_) => drop(self.claims.insert(place, measurement)),
            }
        }
        let walked = tokio::time::timeout_at(deadline, &mut walk).await;
        match walked {
            Ok(walked) => self.walked = walked.unwrap_or_default(),
            Err(_) => self.walk = Some(walk),
        }
        for (uid, walked) in &self.walked {
            usages.entry(uid.clone()).or_default().extend(walked.iter().cloned());
        }
    }
}

/// Measures the volumes whose files are in the given pod directories.
fn walk_volumes(pods: &[(Arc<Pod>, PathBuf)]) -> Usages {
    let mut usages = Usages::new();
    for (pod, pod_dir) in pods {
        for volume in spec::of(pod).volumes.iter().flatten().filter(|volume| is_in_pod_directory(volume)) {
            let place = super::path(pod_dir, volume);
            let Some((mut bytes, mut inodes)) = read(&place) else { continue };
            let used: [u64; 2] = tree::measure(&place).into();
            [bytes[2], inodes[2]] = used.map(|count| i64::try_from(count).unwrap_or(i64::MAX));
            let is_ephemeral_storage =
                volume.config_map.is_some() || super::scratch(pod).any(|other| other.name == volume.name);
            let usage =
                Usage { volume: volume.name.clone(), claim: None, is_ephemeral_storage, bytes, inodes };
            usages.entry(spec::uid(pod).to_owned()).or_default().push(usage);
        }
    }
    usages
}

fn is_in_pod_directory(volume: &Volume) -> bool {
    volume.empty_dir.is_some()
        || volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
}

fn read(place: &std::path::Path) -> Option<FilesystemStats> {
    if std::fs::read_link(place).is_ok_and(|target| layout::is_csi_path(&target)) {
        return None;
    }
    let kind = std::fs::metadata(place).ok()?.file_type();
    if kind.is_block_device() {
        // Only the capacity of a raw device is known.
        let size = std::fs::File::open(place).ok()?.seek(SeekFrom::End(0)).ok()?;
        return Some(([0, i64::try_from(size).ok()?, 0], [0; 3]));
    }
    if !kind.is_dir() {
        return None;
    }
    let stat = rustix::fs::statvfs(place).ok()?;
    let number = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
    let blocks = [stat.f_bavail, stat.f_blocks, stat.f_blocks.saturating_sub(stat.f_bfree)];
    let inodes = [stat.f_ffree, stat.f_files, stat.f_files.saturating_sub(stat.f_ffree)];
    Some((blocks.map(|blocks| number(blocks.saturating_mul(stat.f_frsize))), inodes.map(number)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn only_volumes_that_are_set_up_are_measured() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { root_dir: dir.path().to_owned(), ..Options::default() };
        let claim = |name: &str| json!({"name": name, "persistentVolumeClaim": {"claimName": name}});
        let share = json!({"name": "share", "nfs": {"server": "server", "path": "/"}});
        let volumes = [claim("data"), claim("late"), share, json!({"name": "scratch", "emptyDir": {}})];
        let pod = json!({"metadata": {"uid": "u"}, "spec": {"containers": [], "volumes": volumes}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        for volume in spec::of(&pod).volumes.iter().flatten().filter(|volume| volume.name != "late") {
            std::fs::create_dir_all(crate::volume::path(&options.pod_dir("u"), volume)).unwrap();
        }
        let mut usages = Usages::new();
        StatsCollector::default().add(&options, &[Arc::new(pod)], &mut usages).await;
        let [usage, share, scratch] = &usages["u"][..] else { panic!("{usages:?}") };
        assert_eq!((share.volume.as_str(), share.claim.as_deref()), ("share", None));
        assert_eq!((scratch.is_ephemeral_storage, scratch.inodes[2]), (true, 1));
        assert!(
            usage.claim.as_deref() == Some("data") && usage.bytes[1] >= usage.bytes[0].max(1),
            "{usage:?}"
        );
    }
}
