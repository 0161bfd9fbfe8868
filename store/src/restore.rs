//! The library's counterpart of `kontiki snapshot restore`.

use std::path::PathBuf;

use async_recursion::async_recursion as boxed;
use store_client::Revision;
use tokio::task::spawn_blocking;

use crate::backup::Error;
use crate::backup::etcd::ChecksumPolicy;
use crate::backup::restore::{self, BUMP_DEFAULT, Plan, PointInTime};
use crate::backup::source::Image;
use crate::data_dir::identity;
use crate::options::Options;

/// Restores a backup as a new cluster, with the defaults of `kontiki snapshot restore`.
///
/// Pass it to [`Replicas::restore`](crate::Replicas::restore), or [`run`](Self::run) it for each initial
/// member of a cluster that does not use [`Replicas`](crate::Replicas).
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let scratch = tempfile::tempdir()?;
/// # let (file, data_dir) = (scratch.path().join("backup"), scratch.path().join("data"));
/// use kontiki_store::{Options, Restore, Server};
///
/// let original = Server::start(Options::in_memory()).await?;
/// original.handle().put("greeting", "hello").await?;
/// original.handle().backup(&file).await?;
///
/// let options = Options::single(data_dir);
/// Restore::new(file).run(&options).await?;
/// let restored = Server::start(options).await?;
/// assert!(restored.handle().get("greeting").await?.is_some());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Restore {
    /// A file from [`Handle::backup`](crate::Handle::backup) or from etcd, a
    /// [`backup_dir`](Options::backup_dir), or the data directory of a stopped member. A data directory is not
    /// modified, and may lack writes that only the other members received.
    pub source: PathBuf,
    /// The name of a backup in a `backup_dir`. Default: the newest.
    pub backup: Option<String>,
    /// Restores the content as it was at this revision. Default: the newest.
    pub revision: Option<Revision>,
    /// The amount added to the backup's revision, so that revisions and fencing tokens keep increasing. Must
    /// exceed the number of writes to the old cluster since the backup. Default: 1,000,000,000.
    pub bump_revision: i64,
}

impl Restore {
    /// Restores the newest content of [`source`](Self::source).
    pub fn new(source: impl Into<PathBuf>) -> Self {
        Self { source: source.into(), backup: None, revision: None, bump_revision: BUMP_DEFAULT }
    }

    /// Creates the data directory of the member that `options` describe, and returns the revision at which
    /// the new cluster starts. Dropping the future may not cancel the restore.
    ///
    /// # Errors
    ///
    /// Fails if the backup is damaged, or if the data directory is not empty or is a mount point. A failure or
    /// a crash leaves the data directory as it was.
    #[boxed]
    pub async fn run(&self, options: &Options) -> Result<Revision, Error> {
        if options.in_memory {
            return Err(Error::Refused("an in-memory member cannot be restored".to_owned()));
        }
        let image = if identity::exists(&self.source) {
            Image::of_stopped(&self.source, &options.data_dir).await?
        } else {
            let (Self { source, backup, .. }, target) = (self.clone(), options.data_dir.clone());
            spawn_blocking(move || Image::of(&source, backup.as_deref(), ChecksumPolicy::Required, &target))
                .await??
        };
        let plan = Plan {
            image: image.path().to_owned(),
            data_dir: options.data_dir.clone(),
            name: options.name.clone(),
            members: options.members.clone(),
            // Members that the command restores from the same backup then belong to the same cluster.
            cluster_token: identity::canonical_token(&options.cluster_token).to_owned(),
            moment: self.revision.map_or(PointInTime::Newest, |revision| PointInTime::Revision(revision.0)),
            bump: self.bump_revision,
            mark_compacted: false,
        };
        let engine = options.engine;
        let restoring = spawn_blocking(move || {
            let _image = image;
            restore::run_with(&plan, engine)
        });
        Ok(Revision(restoring.await??.revision))
    }
}
