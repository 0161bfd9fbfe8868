//! Image pulls.
//!
//! Fetching images: from the mirrors first, then from the registry itself.
//!
//! A layer is downloaded once, however many pulls need it at the same time or later. Pulls wait for each other only for the same blob of the same
//! registry, so a registry that is slow or silent delays nobody else.
//!
//! To know the digest of a layer is not to have a right to it. One that came with credentials is reused only when the same registry confirms that
//! this pull could fetch that blob, too; otherwise it is downloaded again.
//!
//! Errors become what a kubelet expects: `NotFound` for a name that does not exist, `PermissionDenied` for
//! missing rights, `Unavailable` (with the text kubelet shows as `ErrImagePull`) when nobody answers.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use proto::cri::AuthConfig;
use tokio::sync::{OwnedMutexGuard, Semaphore};

use super::config::{Descriptor, ImageConfig, Index, Manifest, Platform};
use super::progress::Progress;
use super::reference::Reference;
use super::registries::{self, Endpoint};
use super::registry::{Repository, checked};
use super::store::{Image, Lease, Origin, Store, check_layer_count, digest_of};
use crate::error::{Error, Result};
use crate::limits::{INDEX_DEPTH_MAX, LAYERS_AT_ONCE_MAX, UNPACKS_AT_ONCE_MAX};
use crate::sys::blocking;

/// What the pulls of a node share.
#[derive(Debug)]
pub struct Puller {
    store: Arc<Store>,
    registries: Arc<registries::File>,
    proxies: crate::Proxies,
    /// A lock for each blob that is being fetched, by registry and digest.
    downloads: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
    unpacks: Arc<Semaphore>,
}

/// One attempt at one endpoint.
struct Attempt<'a> {
    puller: &'a Puller,
    repository: Repository,
    name: &'a Reference,
    progress: &'a Mutex<Progress>,
}

impl Puller {
    /// Pulls into this store, as the first `registries.yaml` says that exists.
    pub fn new(store: Arc<Store>, registries_files: Vec<PathBuf>, proxies: crate::Proxies) -> Self {
        let registries = Arc::new(registries::File::new(registries_files));
        Self {
            store,
            registries,
            proxies,
            downloads: Mutex::default(),
            unpacks: Arc::new(Semaphore::new(UNPACKS_AT_ONCE_MAX)),
        }
    }

    /// Fetches an image and adds it to the store under its name. Meanwhile `progress` says how far it is.
    ///
    /// A pull that fails or is dropped leaves its finished layers to [`Store::sweep`].
    pub async fn pull(
        &self,
        name: &Reference,
        auth: Option<&AuthConfig>,
        progress: &Mutex<Progress>,
    ) -> Result<Image> {
        // Beside a digest the tag is never looked up, so it must not come to mean this image for other pods.
        let name = &Reference { tag: name.tag.clone().filter(|_| name.digest.is_none()), ..name.clone() };
        let file = self.registries.clone();
        let endpoints = blocking(move || file.read()).await?.endpoints(name, auth);
        let mut failures = Vec::new();
        for endpoint in endpoints {
            *progress.lock() = Progress::default();
            let origin = endpoint.url.origin().ascii_serialization();
            match Box::pin(self.pull_from(endpoint, name, progress)).await {
                Ok(image) => return Ok(image),
                Err(error) => {
                    tracing::info!(image = %name, endpoint = origin, error = error.chain(), "pull failed");
                    failures.push((origin, error));
                }
            }
        }
        Err(summary(name, &failures))
    }

    async fn pull_from(
        &self,
        endpoint: Endpoint,
        name: &Reference,
        progress: &Mutex<Progress>,
    ) -> Result<Image> {
        let proxies = self.proxies.clone();
        let repository = blocking(move || Repository::new(endpoint, &proxies)).await?;
        Attempt { puller: self, repository, name, progress }.run().await
    }

    /// Waits until no other pull fetches this blob.
    async fn lock(&self, origin: &Origin) -> OwnedMutexGuard<()> {
        let lock = {
            let mut downloads = self.downloads.lock();
            downloads.retain(|_, lock| lock.strong_count() > 0);
            let known = downloads.entry(format!("{}@{}", origin.registry, origin.digest)).or_default();
            let lock = known.upgrade().unwrap_or_default();
            *known = Arc::downgrade(&lock);
            lock
        };
        lock.lock_owned().await
    }
}

impl Attempt<'_> {
    async fn run(&self) -> Result<Image> {
        let store = self.puller.store.clone();
        let (name, manifest_bytes) = self.manifest().await?;
        let manifest: Manifest =
            serde_json::from_slice(&manifest_bytes).map_err(Error::parse("image manifest"))?;
        // The registry has just shown this pull a manifest whose blobs have all come from this repository before.
        let known = store.find(&self.name.at(&digest_of(&manifest_bytes)));
        let known = known.and_then(|image| store.document(&image.id).ok());
        let is_known = known.is_some();
        let config_bytes = match known {
            Some(bytes) => bytes,
            None => self.repository.blob(&manifest.config.digest).await?,
        };
        check_layer_count(&manifest, &config_bytes)?;
        let config: ImageConfig =
            serde_json::from_slice(&config_bytes).map_err(Error::parse("image configuration"))?;
        let leasing = store.clone();
        let lease = blocking(move || leasing.lease(&config)).await?;
        let sizes = manifest.layers.iter().map(|layer| layer.size);
        let (downloaded_bytes, total_bytes) =
            (manifest.config.size, sizes.fold(manifest.config.size, u64::saturating_add));
        *self.progress.lock() = Progress { downloaded_bytes, total_bytes };
        let mut layers = Vec::new();
        for (position, blob) in manifest.layers.iter().enumerate() {
            layers.push(Box::pin(self.layer(&lease, position, blob, is_known)));
        }
        futures::stream::iter(layers).buffer_unordered(LAYERS_AT_ONCE_MAX).try_collect::<()>().await?;
        let missing = |_| Err(Error::Image("a layer is missing".into()));
        blocking(move || store.add(&manifest_bytes, &config_bytes, &[name], missing)).await
    }

    /// The name with the digest that it resolves to, which may be that of an index, and the manifest for this machine.
    async fn manifest(&self) -> Result<(Reference, Vec<u8>)> {
        let mut name = self.name.clone();
        let mut reference = self.name.digest.clone().or_else(|| self.name.tag.clone()).unwrap_or_default();
        for _ in 0..=INDEX_DEPTH_MAX {
            let bytes = self.repository.manifest(&reference).await?;
            name.digest.get_or_insert_with(|| digest_of(&bytes));
            // The parser's words could quote the answer of a server that is no registry.
            let index: Index = serde_json::from_slice(&bytes)
                .map_err(|_| Error::Image("the answer is no manifest".into()))?;
            if index.manifests.is_empty() {
                return Ok((name, bytes));
            }
            let for_here =
                index.manifests.iter().find(|it| it.platform.as_ref().is_some_and(Platform::runs_here));
            let chosen = for_here.or_else(|| index.manifests.iter().find(|it| it.platform.is_none()));
            let chosen = chosen.ok_or_else(|| Error::Image("no match for platform in manifest".into()))?;
            reference = checked(&chosen.digest)?.to_string();
        }
        Err(Error::Image("indexes nested too deeply".into()))
    }

    /// Brings one layer into the store, unless it is there and this pull may have it.
    async fn layer(
        &self,
        lease: &Arc<Lease>,
        position: usize,
        blob: &Descriptor,
        is_known: bool,
    ) -> Result<()> {
        let count = |bytes: u64| {
            let mut progress = self.progress.lock();
            progress.downloaded_bytes = progress.downloaded_bytes.saturating_add(bytes);
        };
        let origin = Origin { registry: self.name.registry.clone(), digest: blob.digest.clone() };
        let (store, lease) = (self.puller.store.clone(), lease.clone());
        let lock = self.puller.lock(&origin).await;
        if let Some(origins) = store.layer_origins(&lease.layers[position])?
            && (is_known
                || origins.is_empty()
                || (origins.contains(&origin) && self.repository.has(&blob.digest).await))
        {
            count(blob.size);
            return Ok(());
        }
        let work = store.work_dir()?;
        let disk = rustix::fs::statvfs(work.path()).map_err(Error::system("looking at the disk"))?;
        if blob.size > disk.f_bavail.saturating_mul(disk.f_frsize) {
            return Err(Error::Image(format!("no space left on device for a layer of {} bytes", blob.size)));
        }
        tracing::info!(image = %self.name, layer = position + 1, bytes = blob.size, "pulling");
        let path = work.path().join("blob");
        self.repository.download(blob, &path, count).await?;
        let origin = self.repository.took_credentials().then_some(origin);
        let turn = self.puller.unpacks.clone().acquire_owned().await;
        blocking(move || {
            // Unpacking goes on when the pull is dropped.
            let _held = (lock, turn, work);
            let file = std::fs::File::open(&path).map_err(Error::file("opening", &path))?;
            store.add_layer(&lease.layers[position], file, origin).map(drop)
        })
        .await
    }
}

/// What each endpoint said, with the kind of the last one that answered.
fn summary(name: &Reference, failures: &[(String, Error)]) -> Error {
    let reasons: Vec<String> =
        failures.iter().map(|(origin, error)| format!("{origin}: {}", error.chain())).collect();
    let text = format!("failed to pull and unpack image {:?}: {}", name.to_string(), reasons.join("; "));
    match failures
        .iter()
        .map(|(_, error)| error)
        .rfind(|error| !matches!(error, Error::RegistryUnavailable(_)))
    {
        None => Error::RegistryUnavailable(text),
        Some(Error::ImageNotFound(_)) => Error::ImageNotFound(text),
        Some(Error::Unauthorized(_)) => Error::Unauthorized(text),
        Some(_) => Error::Image(text),
    }
}
