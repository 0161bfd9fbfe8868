//! Image pulls.
//!
//! A pull tries the mirrors first, and then the registry itself. If a mirror has the manifest but lacks a blob,
//! only that blob comes from a later endpoint.
//!
//! Each layer is downloaded once and shared by concurrent and later pulls. Pulls wait for each other only for
//! the same blob from the same registry, so a slow or unresponsive registry does not delay other pulls.
//!
//! Knowing a layer's digest does not authorize access to it. A layer that was pulled with credentials is
//! reused only if the same registry confirms that the current pull may fetch the blob. Otherwise it is
//! downloaded again.
//!
//! Errors use the codes that the kubelet expects: `NotFound` for an unknown image, `PermissionDenied` for
//! denied access, and `Unavailable` (shown as `ErrImagePull`) if no endpoint responds.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use proto::cri::AuthConfig;
use tokio::sync::{OwnedMutexGuard, Semaphore};

use super::config::{Descriptor, ImageConfig, Index, Manifest};
use super::progress::Progress;
use super::reference::Reference;
use super::registries::{self, Endpoint};
use super::registry::{Repository, validate_digest};
use super::store::{Image, Lease, Origin, Source, Store, check_layer_count, digest_of};
use crate::error::{Error, Result};
use crate::limits::{INDEX_DEPTH_MAX, LAYERS_AT_ONCE_MAX, UNPACKS_AT_ONCE_MAX};
use crate::sys::blocking;

/// The state shared by all image pulls on a node.
#[derive(Debug)]
pub struct Puller {
    store: Arc<Store>,
    registries: Arc<registries::File>,
    proxies: crate::Proxies,
    /// A lock for each blob that is being fetched, by registry and digest.
    downloads: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
    unpacks: Arc<Semaphore>,
}

/// A pull attempt against one endpoint.
struct Attempt<'a> {
    puller: &'a Puller,
    repository: Repository,
    /// The endpoints after this one.
    later: &'a [Endpoint],
    name: &'a Reference,
    progress: &'a Mutex<Progress>,
}

impl Puller {
    /// Creates a puller for `store`, configured by the first of `registries_files` that exists.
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

    /// Pulls an image and adds it to the store, updating `progress` along the way.
    ///
    /// If the pull fails or is canceled, its completed layers remain until [`Store::sweep`].
    pub async fn pull(
        &self,
        name: &Reference,
        auth: Option<&AuthConfig>,
        progress: &Mutex<Progress>,
    ) -> Result<Image> {
        // Drop the tag if the reference also has a digest. The tag is not looked up in that case, so
        // recording it could give other pods the wrong image for that tag.
        let name = &Reference { tag: name.tag.clone().filter(|_| name.digest.is_none()), ..name.clone() };
        let file = self.registries.clone();
        let endpoints = blocking(move || file.read()).await?.endpoints(name, auth);
        let mut failures = Vec::new();
        for (position, endpoint) in endpoints.iter().enumerate() {
            *progress.lock() = Progress::default();
            let origin = endpoint.url.origin().ascii_serialization();
            match Box::pin(self.pull_from(endpoint, &endpoints[position + 1..], name, progress)).await {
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
        endpoint: &Endpoint,
        later: &[Endpoint],
        name: &Reference,
        progress: &Mutex<Progress>,
    ) -> Result<Image> {
        let repository = self.repository(endpoint).await?;
        Attempt { puller: self, repository, later, name, progress }.run().await
    }

    async fn repository(&self, endpoint: &Endpoint) -> Result<Repository> {
        let (endpoint, proxies) = (endpoint.clone(), self.proxies.clone());
        blocking(move || Repository::new(endpoint, &proxies)).await
    }

    /// Acquires the download lock for a blob, waiting for any other pull that is fetching it.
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
        if let Some(image) = self.unchanged().await? {
            return Ok(image);
        }
        let store = self.puller.store.clone();
        let (name, manifest_bytes) = self.manifest().await?;
        let manifest: Manifest =
            api::json::from_slice(&manifest_bytes).map_err(Error::parse("image manifest"))?;
        // If this manifest is already stored, its layers need no further access check: they were all pulled
        // from this repository before, and the registry has just granted this pull access to the manifest.
        let known = store.find(&self.name.at(&digest_of(&manifest_bytes)));
        let known = known.and_then(|image| store.document(&image.id).ok());
        let is_known = known.is_some();
        let config_bytes = match known {
            Some(bytes) => bytes,
            None => match self.repository.blob(&manifest.config.digest).await {
                Ok(bytes) => bytes,
                Err(error) => {
                    self.fallback(&manifest.config, error).await?.blob(&manifest.config.digest).await?
                }
            },
        };
        check_layer_count(&manifest, &config_bytes)?;
        let config: ImageConfig =
            api::json::from_slice(&config_bytes).map_err(Error::parse("image configuration"))?;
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
        blocking(move || store.add(&manifest_bytes, &config_bytes, &[name], Source::Registry, missing)).await
    }

    /// Returns the stored image that the name refers to now. This needs only a HEAD request, which does not
    /// count against rate limits such as Docker Hub's.
    async fn unchanged(&self) -> Result<Option<Image>> {
        let store = self.puller.store.clone();
        if !store.has_repository(self.name) {
            return Ok(None);
        }
        let Some(digest) = self.repository.resolve(self.reference()).await? else { return Ok(None) };
        let name = self.name.clone();
        blocking(move || store.add_name(name, &digest)).await
    }

    /// Returns the first later endpoint that has a blob, if `error` means that this one does not serve it.
    async fn fallback(&self, blob: &Descriptor, error: Error) -> Result<Repository> {
        if matches!(error, Error::ImageNotFound(_) | Error::Unauthorized(_)) {
            for endpoint in self.later {
                let Ok(repository) = self.puller.repository(endpoint).await else { continue };
                if repository.has(&blob.digest).await {
                    return Ok(repository);
                }
            }
        }
        Err(error)
    }

    /// Returns the digest or tag to request.
    fn reference(&self) -> &str {
        self.name.digest.as_deref().or(self.name.tag.as_deref()).unwrap_or_default()
    }

    /// Returns the name with its resolved digest, which may be that of an index, and the manifest for this
    /// platform.
    async fn manifest(&self) -> Result<(Reference, Vec<u8>)> {
        let mut name = self.name.clone();
        let mut reference = self.reference().to_owned();
        for _ in 0..=INDEX_DEPTH_MAX {
            let bytes = self.repository.manifest(&reference).await?;
            name.digest.get_or_insert_with(|| digest_of(&bytes));
            // Discard the parse error, which could leak the response of a server that is not a registry.
            let index: Index = api::json::from_slice(&bytes)
                .map_err(|_| Error::Image("the response is not a manifest".into()))?;
            if index.manifests.is_empty() {
                return Ok((name, bytes));
            }
            let chosen = index.candidates(api::architecture()).into_iter().next();
            let chosen = chosen.ok_or_else(|| Error::Image("no match for platform in manifest".into()))?;
            reference = validate_digest(&chosen.digest)?.to_string();
        }
        Err(Error::Image("indexes nested too deeply".into()))
    }

    /// Downloads and unpacks a layer, unless it is already stored and this pull is authorized to use it.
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
        let disk = rustix::fs::statvfs(work.path()).map_err(Error::system("checking free disk space"))?;
        if blob.size > disk.f_bavail.saturating_mul(disk.f_frsize) {
            return Err(Error::Image(format!("no space left on device for a layer of {} bytes", blob.size)));
        }
        tracing::info!(image = %self.name, layer = position + 1, bytes = blob.size, "pulling");
        let path = work.path().join("blob");
        let mut is_private = false;
        if let Err(error) = self.repository.download(blob, &path, count).await {
            let other = self.fallback(blob, error).await?;
            Box::pin(other.download(blob, &path, count)).await?;
            is_private = other.used_credentials();
        }
        let origin = (is_private || self.repository.used_credentials()).then_some(origin);
        let turn = self.puller.unpacks.clone().acquire_owned().await;
        blocking(move || {
            // Move the guards into the unpacking task, which keeps running if the pull is canceled.
            let _held = (lock, turn, work);
            let file = std::fs::File::open(&path).map_err(Error::file("opening", &path))?;
            store.add_layer(&lease.layers[position], file, origin).map(drop)
        })
        .await
    }
}

/// Combines the errors from all endpoints. The error kind is that of the last endpoint that responded.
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
