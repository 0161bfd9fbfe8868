//! Access control for images on the node. Equivalent to the kubelet's `KubeletEnsureSecretPulledImages`. The
//! table shows the default policy, `NeverVerifyPreloadedImages`.
//!
//! | image origin | pods that may use it without a new pull |
//! |---|---|
//! | preloaded (not pulled by the agent) | all |
//! | pulled anonymously or with node credentials | all |
//! | pulled with a pull secret | pods with that Secret or the same credentials |
//! | a pull whose completion the agent did not observe | none |
//!
//! A record of the intent to pull is persisted before each pull, so that a crash or a canceled pull cannot
//! make a private image appear preloaded.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tracing::warn;

use crate::{
    checkpoint,
    cri::{Reference, v1},
    limits,
};

/// A node's image pull records. Cheap to clone.
#[derive(Clone, Debug)]
pub struct PullRecords(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// The directory in which the records are saved, or `None` if they are kept only in memory.
    directory: Option<PathBuf>,
    state: Mutex<State>,
    /// Serializes file writes so that older state cannot overwrite newer state.
    writing: Mutex<()>,
}

const FILE: &str = "pulls.json";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct State {
    /// Pull records, keyed by image ID and then by source repository.
    images: BTreeMap<String, BTreeMap<String, Access>>,
    /// Records of pulls that have started but are not known to have finished, by repository.
    intents: BTreeMap<String, Intent>,
    /// Whether pull records were lost. If so, an image without a record cannot be assumed to be preloaded.
    is_incomplete: bool,
    /// Incremented whenever a pull starts or finishes.
    #[serde(skip)]
    version: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Access {
    everyone: bool,
    /// Identifiers of the Secrets and credentials that the registry accepted, newest first.
    proofs: VecDeque<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Intent {
    /// IDs of the repository's images that were present before the pull.
    before: BTreeSet<String>,
    #[serde(skip)]
    running: usize,
    /// When a pull was last abandoned. The runtime may still complete it.
    #[serde(skip)]
    abandoned_at: Option<Instant>,
}

/// A pull in progress. Dropping it marks the pull as abandoned.
#[derive(Debug)]
pub struct Pull {
    records: PullRecords,
    repository: String,
    has_ended: bool,
}

impl PullRecords {
    /// Loads the records from the agent's root directory.
    pub fn load(root_dir: &Path) -> Self {
        let directory = root_dir.join("image_manager");
        let path = directory.join(FILE);
        let lost = || State { is_incomplete: path.exists(), ..State::default() };
        let mut state = checkpoint::read::<State>(&path).unwrap_or_else(lost);
        state.intents.values_mut().for_each(|intent| intent.abandoned_at = Some(Instant::now()));
        Self(Arc::new(Inner {
            directory: Some(directory),
            state: Mutex::new(state),
            writing: Mutex::default(),
        }))
    }

    /// Creates non-persistent records, for nodes without private images.
    pub fn in_memory() -> Self {
        Self(Arc::new(Inner { directory: None, state: Mutex::default(), writing: Mutex::default() }))
    }

    /// Whether a pod may use `image`, which it references as `name`. `proofs` identifies the pod's pull
    /// Secrets and credentials.
    pub fn allows(&self, name: &Reference, image: &v1::Image, proofs: &[String]) -> bool {
        let state = self.0.state.lock();
        let (requested, known) = (name.name(), repositories(image));
        if known.contains(&requested) {
            return image.pinned || state.allows(&requested, &image.id, proofs);
        }
        // The pod references the image by ID.
        let is_nameless = known.is_empty()
            && !state.images.contains_key(&image.id)
            && state.allows(&requested, &image.id, &[]);
        image.pinned || is_nameless || known.iter().any(|other| state.allows(other, &image.id, &[]))
    }

    /// Whether a recorded pull, as opposed to preloading, gives a pod with `proofs` access to `image`. A match
    /// extends to all of `proofs`, so that access survives when a Secret is copied and then rotated, or the
    /// reverse.
    pub async fn verify(&self, name: &Reference, image: &v1::Image, proofs: &[String]) -> bool {
        let has_changed = {
            let mut state = self.0.state.lock();
            let access = state.images.get_mut(&image.id).and_then(|names| names.get_mut(&name.name()));
            let Some(access) = access.filter(|access| access.admits(proofs)) else { return false };
            let (count, room) =
                (access.proofs.len(), limits::PULL_PROOFS_MAX.saturating_sub(access.proofs.len()));
            let new: Vec<_> = proofs.iter().filter(|proof| !access.proofs.contains(proof)).cloned().collect();
            access.proofs.extend(new.into_iter().take(room));
            access.proofs.len() > count
        };
        if has_changed {
            self.save_or_warn().await;
        }
        true
    }

    /// Persists a pull intent, given the images currently present. On error, the caller must not pull.
    pub async fn begin(&self, name: &Reference, present: &[v1::Image]) -> io::Result<Pull> {
        let repository = name.name();
        {
            let mut state = self.0.state.lock();
            state.version += 1;
            let new =
                || Intent { before: ids_in(&repository, present).collect(), running: 0, abandoned_at: None };
            state.intents.entry(repository.clone()).or_insert_with(new).running += 1;
        }
        let pull = Pull { records: self.clone(), repository, has_ended: false };
        self.save().await.map(|()| pull)
    }

    /// Returns a counter that increases whenever a pull starts or finishes. Read it before listing the images
    /// for [`Self::prune`].
    pub fn version(&self) -> u64 {
        self.0.state.lock().version
    }

    /// Drops the records of removed images and finalizes abandoned pulls. Does nothing if a pull started or
    /// finished since `version`.
    pub async fn prune(&self, version: u64, present: &[v1::Image]) {
        let has_changed = {
            let mut state = self.0.state.lock();
            state.version == version && state.prune(present)
        };
        if has_changed {
            self.save_or_warn().await;
        }
    }

    /// Saves the pull records and logs any error. A failure is safe, because the outdated file grants pods
    /// less access to images than the current records do.
    async fn save_or_warn(&self) {
        if let Err(error) = self.save().await {
            warn!(%error, "cannot save image pull records");
        }
    }

    async fn save(&self) -> io::Result<()> {
        let Some(directory) = self.0.directory.clone() else { return Ok(()) };
        let inner = Arc::clone(&self.0);
        let write = move || {
            let _writing = inner.writing.lock();
            let state = inner.state.lock().clone();
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
            checkpoint::write(&directory.join(FILE), &state)
        };
        tokio::task::spawn_blocking(write).await.map_err(io::Error::other)?
    }
}

impl Pull {
    /// Grants access to an image to pods whose Secret or credentials match one of the identifiers in
    /// `proofs`, or to all pods if `proofs` is empty.
    pub fn grant(&self, id: &str, proofs: &[String]) {
        let mut state = self.records.0.state.lock();
        state.version += 1;
        let access = state.access(&self.repository, id);
        access.everyone |= proofs.is_empty();
        access.proofs.retain(|known| !proofs.contains(known));
        proofs.iter().for_each(|proof| access.proofs.push_front(proof.clone()));
        access.proofs.truncate(limits::PULL_PROOFS_MAX);
    }

    /// Finishes a successful or failed pull, given the images now present.
    pub async fn end(mut self, present: &[v1::Image]) {
        self.records.0.state.lock().settle(&self.repository, present);
        self.has_ended = true;
        let records = self.records.clone();
        drop(self);
        records.save_or_warn().await;
    }
}

impl Drop for Pull {
    fn drop(&mut self) {
        let mut state = self.records.0.state.lock();
        state.version += 1;
        let Some(intent) = state.intents.get_mut(&self.repository) else { return };
        intent.running -= 1;
        if !self.has_ended {
            intent.abandoned_at = Some(Instant::now());
        }
        if intent.running == 0 && intent.abandoned_at.is_none() {
            state.intents.remove(&self.repository);
        }
    }
}

impl Access {
    fn admits(&self, proofs: &[String]) -> bool {
        self.everyone || proofs.iter().any(|proof| self.proofs.contains(proof))
    }
}

impl State {
    fn allows(&self, repository: &str, id: &str, proofs: &[String]) -> bool {
        match self.images.get(id).and_then(|repositories| repositories.get(repository)) {
            Some(access) => access.admits(proofs),
            None => {
                !self.is_incomplete
                    && self.intents.get(repository).is_none_or(|intent| intent.before.contains(id))
            }
        }
    }

    fn access(&mut self, repository: &str, id: &str) -> &mut Access {
        self.images.entry(id.to_owned()).or_default().entry(repository.to_owned()).or_default()
    }

    /// Marks every image of the repository that has appeared since the pull began as pulled, so that it is
    /// not treated as preloaded.
    fn settle(&mut self, repository: &str, present: &[v1::Image]) {
        let Some(intent) = self.intents.get(repository) else { return };
        let new: Vec<String> = ids_in(repository, present).filter(|id| !intent.before.contains(id)).collect();
        for id in new {
            self.access(repository, &id);
        }
    }

    /// Finalizes the records of abandoned pulls that have timed out, and drops the records of removed images.
    /// Returns whether anything changed.
    fn prune(&mut self, present: &[v1::Image]) -> bool {
        let is_over = |intent: &Intent| {
            intent.running == 0 && intent.abandoned_at.is_none_or(|at| at.elapsed() >= limits::PULL_SETTLE)
        };
        let over: Vec<String> =
            self.intents.iter().filter(|(_, intent)| is_over(intent)).map(|(name, _)| name.clone()).collect();
        for repository in &over {
            self.settle(repository, present);
            self.intents.remove(repository);
        }
        let count = self.images.len();
        self.images.retain(|id, _| present.iter().any(|image| image.id == *id));
        !over.is_empty() || self.images.len() != count
    }
}

fn repositories(image: &v1::Image) -> BTreeSet<String> {
    let names = image.repo_tags.iter().chain(&image.repo_digests);
    names.filter_map(|name| Reference::parse(name).ok()).map(|name| name.name()).collect()
}

fn ids_in(repository: &str, images: &[v1::Image]) -> impl Iterator<Item = String> {
    images.iter().filter(move |image| repositories(image).contains(repository)).map(|image| image.id.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(id: &str, name: &str) -> v1::Image {
        v1::Image { id: id.into(), repo_tags: vec![name.into()], ..v1::Image::default() }
    }

    fn name(text: &str) -> Reference {
        Reference::parse(text).unwrap()
    }

    #[tokio::test]
    async fn a_private_image_requires_credentials_under_any_name() {
        let dir = tempfile::tempdir().unwrap();
        let all = [image("preloaded", "r.io/a:0"), image("private", "r.io/a:1"), image("public", "r.io/a:2")];
        let (records, ann) = (PullRecords::load(dir.path()), ["ann".to_owned()]);
        for (count, proofs) in [(1, &ann[..]), (2, &[][..])] {
            let pull = records.begin(&name("r.io/a"), &all[..count]).await.unwrap();
            pull.grant(&all[count].id, proofs);
            pull.end(&all[..=count]).await;
        }
        let restarted = PullRecords::load(dir.path());
        for requested in ["r.io/a:1", "sha256:abcd", &format!("r.io/a@sha256:{}", "0".repeat(64))] {
            let allowed =
                all.each_ref().map(|image| restarted.allows(&name(requested), image, &["bob".to_owned()]));
            assert_eq!(allowed, [true, false, true], "{requested}");
        }
        assert!(restarted.allows(&name("r.io/a:1"), &all[1], &ann));

        fs::write(dir.path().join("image_manager").join(FILE), "{").unwrap();
        assert!(
            !PullRecords::load(dir.path()).allows(&name("r.io/a:1"), &all[1], &[]),
            "lost records open nothing"
        );
    }

    #[tokio::test]
    async fn access_follows_a_secret_that_is_copied_and_rotated() {
        let dir = tempfile::tempdir().unwrap();
        let (private, requested) = (image("private", "r.io/a:1"), name("r.io/a:1"));
        let records = PullRecords::load(dir.path());
        assert!(!records.verify(&requested, &private, &[]).await, "preloading is not a pull");
        let pull = records.begin(&requested, &[]).await.unwrap();
        pull.grant(&private.id, &["original".to_owned(), "old".to_owned()]);
        pull.end(std::slice::from_ref(&private)).await;
        for (proofs, expected) in [(["copy", "new"], false), (["copy", "old"], true), (["copy", "new"], true)]
        {
            let restarted = PullRecords::load(dir.path());
            assert_eq!(restarted.verify(&requested, &private, &proofs.map(str::to_owned)).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_pull_does_not_count_as_preloaded() {
        let dir = tempfile::tempdir().unwrap();
        let (all, requested) = ([image("preloaded", "a:0"), image("late", "a:1")], name("a:1"));
        let allowed =
            |records: &PullRecords| all.each_ref().map(|image| records.allows(&requested, image, &[]));
        let records = PullRecords::load(dir.path());
        drop(records.begin(&requested, &all[..1]).await.unwrap());
        records.begin(&requested, &all[..1]).await.unwrap().end(&all[..1]).await;
        records.prune(records.version(), &all[..1]).await;
        assert_eq!([allowed(&records), allowed(&PullRecords::load(dir.path()))], [[true, false]; 2]);

        tokio::time::advance(limits::PULL_SETTLE).await;
        records.prune(records.version(), &all).await;
        assert!(records.0.state.lock().intents.is_empty());
        records.prune(records.version() - 1, &[]).await;
        assert_eq!(allowed(&records), [true, false], "an old list removes no record");
        records.prune(records.version(), &[]).await;
        assert!(records.0.state.lock().images.is_empty());
    }
}
