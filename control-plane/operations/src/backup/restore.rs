//! Creates the data directory of a single-server cluster from a backup, or from a surviving server after
//! quorum loss. These functions block and must not be called from async code.
//!
//! The new store has a new cluster ID and one member. Its history is compacted and its revision exceeds any
//! that a client has seen, which forces every watcher to relist. A restore from a backup is staged in the
//! `restoring` directory, and no server starts while that exists:
//!
//! ```text
//!   restoring/{snapshot, pki, store} ──► pki ──► store ──► the caller writes the configuration ──► restoring is removed
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    path::{Component, Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use api::{GroupVersionResource, Status, objects::Target};
use apiserver::pki::Authority;
use async_recursion::async_recursion as boxed;
use client::error::chain;
use registry::Registry;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use store::{
    backup::{
        Header,
        file::{self, Draft},
        restore::{self, BUMP_DEFAULT, Plan, PointInTime},
        stopped,
    },
    clock::now_unix_ms,
};
use tracing::warn;

use super::{
    Error, Key, Location, Manifest, STATE, Source, archive, fence,
    location::IDENTIFIED,
    probe::{self, Dialer, Outcome},
};
use crate::{
    files::{create_dir, failed, write_private},
    pki::Pki,
    presence::{self, delete_object},
};

/// Warning that a restore undoes later revocations and rotations.
pub const CREDENTIALS_WARNING: &str = "certificates, tokens and permissions that were revoked after this backup was created are valid again, \
 and so are keys that were rotated since. Repeat those revocations and rotations";

const STAGING: &str = "restoring";
/// Name prefix of a store that a recovery from quorum loss has replaced.
const KEPT_PREFIX: &str = "store-before-";
/// Marker file in a restored store, containing `FROM_BACKUP` or `FROM_SURVIVOR`. It is removed once the old
/// servers' objects are deleted.
const MARKER: &str = "restored";
/// Marker file in a restored store. It contains the name of a Node to delete when the restored server first
/// starts.
const NODE_MARKER: &str = "replaced-node";
const FROM_BACKUP: &str = "backup";
const FROM_SURVIVOR: &str = "survivor";
/// The initial revision of a restored store is the Unix time in milliseconds multiplied by this factor. That
/// exceeds all earlier revisions, because no cluster averages 10,000 writes per second.
const REVISIONS_PER_MS: i64 = 10;
/// Timeout for a member to confirm a quorum. Long enough for several elections.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(8);

/// An archive whose manifest has been read.
pub struct Archive {
    /// The archived keys and configuration.
    pub manifest: Manifest,
    reader: archive::Reader,
    /// The peer URLs of old servers that may still be running.
    pub(super) old_servers: Vec<String>,
    unreadable: Option<Unreadable>,
    are_servers_off: bool,
}

/// The list of the old cluster's servers may be incomplete, because the backup location or a backup newer
/// than the one being restored cannot be read.
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot check {path} for servers that joined after this backup ({})", chain(.cause))]
pub struct Unreadable {
    path: String,
    cause: Arc<Error>,
}

/// The sole member of the restored store.
pub struct Member {
    /// Server name.
    pub name: String,
    /// Peer URL for members that join later.
    pub peer_url: String,
}

/// A restore whose files have been written to the data directory, but that is not committed yet. Dropping it
/// removes those files.
pub struct Pending {
    data_dir: PathBuf,
    identified_location: Option<String>,
    is_finished: bool,
    _lock: File,
}

impl Archive {
    /// Opens an archive and reads its manifest.
    pub fn open(location: &Location, name: &str, key: &Key) -> Result<Self, Error> {
        let (reader, manifest) = archive::Reader::open(location.read(name)?, key)?;
        let (mut servers, unreadable) = peers_in_newer_backups(location, name, key);
        servers.extend(manifest.peer_urls.iter().cloned());
        let old_servers = servers.into_iter().collect();
        Ok(Self { manifest, reader, old_servers, unreadable, are_servers_off: false })
    }

    /// Returns the reason that the list of old servers may be incomplete. If there is one,
    /// [`check_old_servers`](Self::check_old_servers) requires `force`.
    pub fn unreadable(&self) -> Option<&Unreadable> {
        self.unreadable.as_ref()
    }

    /// Fails if a server of the backed-up cluster is or may be running. `force` overrides only inconclusive
    /// probes. Takes about a minute if an address times out.
    #[boxed(?Send)]
    pub async fn check_old_servers(&mut self, force: bool) -> Result<(), Error> {
        let keys = archive::decode(&self.manifest.keys)?;
        let [ca, key] = ["store-ca.crt", "store-ca.key"].map(|name| {
            keys.get(Path::new(name)).map(|pem| String::from_utf8_lossy(pem)).unwrap_or_default()
        });
        let own = Authority::from_pem(&ca, &key).and_then(|authority| {
            authority.issue_server("member:restore", &[], &["localhost".to_owned()], &[])
        });
        let own = own.map_err(crate::pki::Error::from)?;
        self.check_old_servers_with(&probe::tls(&ca, &own.certificate, &own.key), force).await
    }

    /// Like [`check_old_servers`](Self::check_old_servers), with a custom dialer.
    #[boxed(?Send)]
    pub async fn check_old_servers_with(&mut self, dialer: &Dialer, force: bool) -> Result<(), Error> {
        check_all_off(&self.old_servers, dialer, force).await?;
        if !force && let Some(why) = &self.unreadable {
            return Err(Error::UnknownServers(why.clone()));
        }
        self.are_servers_off = true;
        Ok(())
    }

    /// Extracts `pki` and `store` into a data directory that has neither. Calls
    /// [`check_old_servers`](Self::check_old_servers), unless that has already succeeded.
    pub fn restore(mut self, data_dir: &Path, member: Member) -> Result<Pending, Error> {
        create_dir(data_dir)?;
        let lock = lock(data_dir)?;
        check_empty(data_dir)?;
        if !self.are_servers_off {
            block_on(self.check_old_servers(false))??;
        }
        undo(data_dir)?;
        let staging = data_dir.join(STAGING);
        create_dir(&staging)?;
        let identified_location = self.manifest.identified_location.take();
        let pending =
            Pending { data_dir: data_dir.to_owned(), identified_location, is_finished: false, _lock: lock };
        for (path, content) in archive::decode(&self.manifest.keys)? {
            if !path.components().all(|part| matches!(part, Component::Normal(_))) {
                return Err(Error::Damaged(format!("{} is not a valid key path", path.display())));
            }
            write_private(&staging.join("pki").join(path), &content)?;
        }
        Pki::load(&staging.join("pki"))?;
        sync(&staging.join("pki"))?;
        let snapshot = staging.join("snapshot");
        let mut draft = Draft::create(&snapshot)?;
        while let Some(chunk) = self.reader.chunk()? {
            draft.write(&chunk)?;
        }
        draft.finish()?;
        let token = &self.manifest.source.cluster_token;
        create_store(&snapshot, &staging.join("store"), member, token, FROM_BACKUP)?;
        for name in ["pki", "store"] {
            file::rename(&staging.join(name), &data_dir.join(name))?;
        }
        Ok(pending)
    }
}

impl Pending {
    /// Schedules the named Node for deletion at the server's first start. Otherwise a new machine with the
    /// name of a lost one could not join.
    pub fn replace_node(&self, name: &str) -> Result<(), Error> {
        let store = self.data_dir.join("store");
        Ok(write_private(&store.join(NODE_MARKER), name.as_bytes())?)
    }

    /// Commits the restore, allowing a server to start.
    pub fn finish(mut self) -> Result<(), Error> {
        crate::lineage::forget(&self.data_dir)?;
        // This machine may never have mounted the share, so it could not tell the mount point from the location.
        if let Some(location) = &self.identified_location {
            write_private(&self.data_dir.join(STATE).join(IDENTIFIED), location.as_bytes())?;
        }
        remove(&self.data_dir.join(STAGING))?;
        self.is_finished = true;
        Ok(sync(&self.data_dir)?)
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        if !self.is_finished
            && let Err(why) = undo(&self.data_dir)
        {
            warn!(
                error = chain(&why),
                "cannot clean up after the restore; the next restore will remove its files"
            );
        }
    }
}

/// Fails if the directory contains server data. Backups and the leftovers of an interrupted restore are
/// ignored.
pub fn check_empty(data_dir: &Path) -> Result<(), Error> {
    let found = ["store", "pki", "joined.json"].into_iter().find(|name| data_dir.join(name).exists());
    match found.filter(|_| !is_unfinished(data_dir)) {
        None => Ok(()),
        Some(name) => Err(Error::NotEmpty(data_dir.join(name), data_dir.to_owned())),
    }
}

/// Returns whether the directory contains an unfinished restore. If the store has a Raft log, a server has
/// already run on it, so the restore counts as finished.
pub fn is_unfinished(data_dir: &Path) -> bool {
    data_dir.join(STAGING).exists()
        && matches!(crate::lineage::store_layout(data_dir).raft().try_exists(), Ok(false))
}

fn undo(data_dir: &Path) -> Result<(), Error> {
    if !is_unfinished(data_dir) {
        return Ok(());
    }
    ["store", "pki", STAGING].into_iter().try_for_each(|name| remove(&data_dir.join(name)))
}

/// Fails if a known member has a quorum or has newer data than this server. Without `force`, also fails if a
/// member's state cannot be determined. Can be called while this server is running.
pub fn check_quorum_is_lost(data_dir: &Path, force: bool) -> Result<(), Error> {
    fence::check_marker(data_dir)?;
    let source = super::source(data_dir)?;
    let mut urls: Vec<String> =
        crate::files::read_json(&crate::lineage::store_layout(data_dir).known_peers())?.unwrap_or_default();
    if urls.is_empty() {
        return Err(Error::OnlyServer);
    }
    urls.extend(source.peer_url.clone());
    let pki_dir = source.options["pkiDir"].as_str().map_or_else(|| data_dir.join("pki"), PathBuf::from);
    let (tls, own_url) = (probe::tls_of(&Pki::load(&pki_dir)?)?, source.peer_url.unwrap_or_default());
    let with_quorum = block_on(Box::pin(probe::probe_all(&urls, &tls, true, QUORUM_TIMEOUT)))?;
    if let Some((url, _)) = probe::running(&with_quorum).next() {
        return Err(Error::HasQuorum(url.clone()));
    }
    let mut outcomes = block_on(Box::pin(probe::survey(&urls, &tls, !force)))?;
    let survivors: Vec<_> =
        probe::running(&outcomes).map(|(url, header)| (url.clone(), header.revision)).collect();
    if let Some(url) = more_recent_survivor(&own_url, &survivors) {
        return Err(Error::NewerSurvivor(url.to_owned()));
    }
    outcomes.retain(|(url, _)| *url != own_url);
    check_conclusive(outcomes, force)
}

/// Collects the peer URLs from all backups in `location` that are at least as recent as `name`. Also returns
/// any error that may have left the list incomplete.
fn peers_in_newer_backups(
    location: &Location,
    name: &str,
    key: &Key,
) -> (BTreeSet<String>, Option<Unreadable>) {
    let head = |name: &str| archive::head(location.read(name)?, key);
    // If the revision of the backup being restored cannot be read, treat every other backup as newer.
    let revision = head(name).map_or(0, |(_, snapshot)| snapshot.revision);
    let (mut servers, mut unreadable) = (BTreeSet::new(), None);
    let entries = match location.list() {
        Ok(entries) => entries,
        Err(why) => return (servers, Some(Unreadable { path: location.text.clone(), cause: Arc::new(why) })),
    };
    for entry in entries.iter().filter(|entry| entry.is_for(key)) {
        match head(&entry.name) {
            Ok((manifest, snapshot)) if snapshot.revision >= revision => {
                servers.extend(manifest.peer_urls);
                // This backup's member list supersedes those of earlier backups. Clear the error, so that a
                // damaged older backup does not block a restore.
                unreadable = None;
            }
            Ok(_) => {}
            Err(why) => {
                unreadable = Some(Unreadable { path: location.path_of(&entry.name), cause: Arc::new(why) })
            }
        }
    }
    (servers, unreadable)
}

/// Fails unless all members at `urls` are stopped. Otherwise the restored server would supersede running
/// members that have newer data.
async fn check_all_off(urls: &[String], dialer: &Dialer, force: bool) -> Result<(), Error> {
    let outcomes = Box::pin(probe::survey(urls, dialer, !force)).await;
    if let Some((url, _)) = probe::running(&outcomes).next() {
        return Err(Error::StillRunning(url.clone()));
    }
    check_conclusive(outcomes, force)
}

fn check_conclusive(outcomes: Vec<(String, Outcome)>, force: bool) -> Result<(), Error> {
    outcomes.into_iter().try_for_each(|(url, outcome)| match outcome {
        Outcome::Unknown(doubt) if !force => Err(Error::MayBeRunning(url, doubt)),
        Outcome::Unknown(_) | Outcome::Running(_) | Outcome::Off => Ok(()),
    })
}

/// Returns the surviving server with the highest revision, if it is ahead of this server. The local revision
/// is known only while this server is running.
fn more_recent_survivor<'a>(own_url: &str, survivors: &'a [(String, i64)]) -> Option<&'a str> {
    let (_, ours) = survivors.iter().find(|(url, _)| url == own_url)?;
    let (url, theirs) = survivors.iter().max_by_key(|(_, revision)| *revision)?;
    (theirs > ours).then_some(url.as_str())
}

/// Converts a stopped server's store into a single-member cluster, including all entries in its log. Returns
/// the snapshot header and the path of the old store. The stores are swapped atomically, so a crash leaves
/// one of them in place.
pub fn from_survivor(data_dir: &Path) -> Result<(Header, PathBuf), Error> {
    let _lock = lock(data_dir)?;
    let Source { name, peer_url, cluster_token, .. } = super::source(data_dir)?;
    let peer_url = peer_url.ok_or(Error::NoPeers)?;
    let (store, work) = (data_dir.join("store"), data_dir.join("recovering"));
    let kept = data_dir.join(format!("{KEPT_PREFIX}{}", jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ")));
    let recover = || -> Result<Header, Error> {
        remove(&work)?;
        remove_unused_stores(data_dir)?;
        create_dir(&work)?;
        let snapshot = work.join("snapshot");
        block_on(Box::pin(stopped::image(&store, &snapshot, &work.join("scratch"))))??;
        let member = Member { name, peer_url };
        let header = create_store(&snapshot, &work.join("store"), member, &cluster_token, FROM_SURVIVOR)?;
        let _store_lock = lock(&store.join("lock"))?;
        file::rename(&work.join("store"), &kept)?;
        // Clean up before the swap, because the command cannot be repeated afterwards.
        remove(&work)?;
        renameat_with(CWD, &kept, CWD, &store, RenameFlags::EXCHANGE).map_err(|why| {
            drop(remove(&kept));
            failed("replace", &store)(why.into())
        })?;
        sync(data_dir)?;
        Ok(header)
    };
    let recovered = recover();
    drop(remove(&work));
    Ok((recovered?, kept))
}

/// Removes the new store of any recovery that was interrupted before the swap. It is named like a replaced
/// store, but no server has run on it.
fn remove_unused_stores(data_dir: &Path) -> Result<(), Error> {
    for entry in fs::read_dir(data_dir).map_err(failed("list", data_dir))?.flatten() {
        if entry.file_name().to_string_lossy().starts_with(KEPT_PREFIX)
            && fs::read_to_string(entry.path().join(MARKER)).is_ok_and(|from| from == FROM_SURVIVOR)
            && matches!(store::Layout(entry.path()).raft().try_exists(), Ok(false))
        {
            remove(&entry.path())?;
        }
    }
    Ok(())
}

fn create_store(
    snapshot: &Path,
    dir: &Path,
    member: Member,
    token: &str,
    from: &str,
) -> Result<Header, Error> {
    let header = file::open(snapshot)?.header();
    let restored = restore::run(&Plan {
        image: snapshot.to_owned(),
        data_dir: dir.to_owned(),
        name: member.name.clone(),
        members: BTreeMap::from([(member.name, member.peer_url)]),
        cluster_token: token.to_owned(),
        moment: PointInTime::Newest,
        bump: bump(header.revision, header.made_unix_ms, now_unix_ms()),
        mark_compacted: true,
    })?;
    write_private(&dir.join(super::volumes::MARKER), restored.revision.to_string().as_bytes())?;
    write_private(&dir.join(MARKER), from.as_bytes())?;
    Ok(header)
}

/// Returns the revision increment for a restore. It is derived from the clock: with a fixed increment, the
/// revision would go backward when a backup is restored twice, or an older one after a newer one. A fixed
/// increment is the fallback if the clock is wrong. It varies too, because nodes tell restores apart by it.
fn bump(revision: i64, made_unix_ms: u64, now_unix_ms: u64) -> i64 {
    let by_clock = (now_unix_ms as i64).saturating_mul(REVISIONS_PER_MS).saturating_sub(revision);
    let fallback = BUMP_DEFAULT + (now_unix_ms as i64).rem_euclid(BUMP_DEFAULT);
    if now_unix_ms >= made_unix_ms && by_clock > 0 { by_clock } else { fallback }
}

/// Whether the store was restored from a backup, and [`clean_up`] has not finished yet.
#[cfg(feature = "multicluster")]
pub(super) fn is_from_backup(data_dir: &Path) -> Result<bool, crate::files::FileError> {
    Ok(crate::files::read_or_empty(&data_dir.join("store").join(MARKER))? == FROM_BACKUP)
}

/// Deletes the old servers' Leases at the first start on a restored store. After a restore from a backup,
/// also deletes the stale upgrade state. Failures are logged and retried at the next start.
pub async fn clean_up(data_dir: &Path, registry: &Registry) {
    let marker = data_dir.join("store").join(MARKER);
    let Ok(from) = fs::read_to_string(&marker) else { return };
    let delete = async {
        let node_marker = marker.with_file_name(NODE_MARKER);
        if let Ok(name) = fs::read_to_string(&node_marker) {
            let nodes = GroupVersionResource::new("", "v1", "nodes");
            let deleted = delete_object(registry, Target::new(nodes, "", name.as_str())).await;
            // Remove the marker even if the deletion failed. By the next start, this machine may have
            // registered its own Node with that name.
            fs::remove_file(&node_marker).map_err(Status::internal)?;
            deleted?;
        }
        presence::forget_all(registry).await?;
        if from == FROM_BACKUP {
            warn!("the cluster was restored from a backup: {CREDENTIALS_WARNING}");
            let upgrades = GroupVersionResource::new("kontiki.io", "v1", "upgrades");
            let crds = GroupVersionResource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions");
            delete_object(registry, Target::new(upgrades, "", "cluster")).await?;
            // Also delete the Upgrade CRD. Its resource may not be served yet, in which case its objects
            // cannot be deleted directly. The next upgrade recreates the CRD.
            delete_object(registry, Target::new(crds, "", "upgrades.kontiki.io")).await?;
        }
        fs::remove_file(&marker).map_err(Status::internal)
    };
    if let Err(why) = Box::pin(delete).await {
        warn!(%why, "cannot delete the objects of the old servers");
    }
}

pub(super) fn block_on<T>(future: impl Future<Output = T>) -> Result<T, Error> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    Ok(runtime.map_err(Error::Threads)?.block_on(future))
}

fn lock(path: &Path) -> Result<File, Error> {
    let file = File::open(path).map_err(failed("open", path))?;
    file.try_lock().map_err(|_| Error::InUse(path.to_owned()))?;
    Ok(file)
}

fn sync(dir: &Path) -> Result<(), crate::files::FileError> {
    durable_file::sync_directory(dir).map_err(failed("sync", dir))
}

fn remove(dir: &Path) -> Result<(), Error> {
    match fs::remove_dir_all(dir) {
        Err(why) if why.kind() != io::ErrorKind::NotFound => Err(failed("remove", dir)(why).into()),
        Ok(()) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failed_handshake_does_not_mean_that_a_server_is_off() {
        let builder = kontiki::ControlPlane::builder().in_memory().generic().without_controllers();
        let server = builder.start_cluster(1).await.unwrap().remove(0);
        let members = server.store().unwrap().raft().status().members;
        let urls: Vec<String> = members.into_values().map(|(member, _)| member.peer_url).collect();
        let own = server.pki().store_member("restore", &[]).unwrap();
        let trusted = probe::tls(server.pki().store_ca(), &own.certificate, &own.key);
        let rotated = probe::tls_of(&Pki::create().unwrap()).unwrap();
        assert!(matches!(check_all_off(&urls, &trusted, true).await, Err(Error::StillRunning(_))));
        assert!(matches!(check_all_off(&urls, &rotated, false).await, Err(Error::MayBeRunning(..))));
        check_all_off(&urls, &rotated, true).await.unwrap();
        check_all_off(&["https://127.0.0.1:1".to_owned()], &rotated, false).await.unwrap();
    }

    #[test]
    fn a_location_that_cannot_be_listed_may_hide_servers() {
        let location = Location::open("/dev/null", &crate::backup::Options::default()).unwrap();
        assert!(peers_in_newer_backups(&location, "a.backup", &Key::generate()).1.is_some());
    }

    #[test]
    fn an_unreadable_marker_does_not_count_as_missing() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path();
        for name in [STAGING, "store/superseded", "store/restored"] {
            create_dir(&dir.join(name)).unwrap();
        }
        std::os::unix::fs::symlink("raft", dir.join("store/raft")).unwrap();
        assert!(!is_unfinished(dir));
        assert!(fence::check_marker(dir).is_err());
        #[cfg(feature = "multicluster")]
        assert!(is_from_backup(dir).is_err());
    }

    #[test]
    fn only_a_survivor_with_a_higher_revision_is_preferred() {
        let survivors = [("a", 7), ("b", 9), ("c", 9)].map(|(url, revision)| (url.to_owned(), revision));
        for (own, expected) in [("a", Some("c")), ("b", None), ("c", None), ("stopped", None)] {
            assert_eq!(more_recent_survivor(own, &survivors), expected, "{own}");
        }
    }

    #[test]
    fn the_revision_of_a_later_restore_is_higher_whichever_backup_it_takes() {
        const MADE: u64 = 1_800_000_000_000;
        let restored = |revision: i64, created_at, now| revision + bump(revision, created_at, now);
        let first = restored(500, MADE, MADE + 1000);
        let after_writes = first + 5000;
        for (case, revision) in [
            ("the same again", restored(500, MADE, MADE + 2000)),
            ("an older one", restored(100, MADE - 9000, MADE + 2000)),
            ("one of the restored cluster", restored(first + 10, MADE + 1500, MADE + 2000)),
            ("the same, with a clock that is behind", restored(first + 10, MADE + 1500, 0)),
        ] {
            assert!(revision > after_writes, "{case}");
        }
        assert_ne!(restored(500, MADE, 1000), restored(500, MADE, 2000), "twice with a clock that is behind");
    }
}
