//! Applies a directory of manifests with server-side apply: at startup, when a file changes, and periodically
//! to correct drift. Prunes objects whose manifests are removed from the directory.
//!
//! Each server has its own directory and records its objects in an inventory, so the directories may differ:
//!
//! - Pruning deletes only objects that a manifest created. For other objects, it removes only the fields that
//!   the manifest set.
//! - The last server to have an object's manifest deletes the object. A server that never had the manifest
//!   does not delete it.
//! - If servers have different manifests for an object, the most recently changed one wins.
//! - Nothing is deleted while a file cannot be read or applied, while a file or a subdirectory is empty, or
//!   while the directory is missing.
//! - An empty directory triggers pruning only if this process saw it become empty. A directory that was empty
//!   from the start may be a mount point whose file system is not mounted.

mod directory;
mod inventory;
mod limits;
mod pass;
mod plan;

use std::path::PathBuf;

use async_trait::async_trait;
use client::{Context, Leadership, Permissions, Plugin, PluginError, error::chain, events::EventType};
use tokio::{task::spawn_blocking, time::Instant};
use tracing::warn;

pub use self::directory::documents;
use self::{
    directory::{Content, Listing},
    pass::{Applier, Outcome},
};

/// Field manager for applied manifests.
const FIELD_MANAGER: &str = "kontiki-manifests";
/// Annotation that marks an object as created by a manifest. The value identifies the object, so that the
/// annotation has no effect if it is copied to another object.
const CREATED: &str = "kontiki.io/created-by-manifest";
/// An object with this annotation set to `false` is never deleted.
const PRUNE: &str = "kontiki.io/prune";

/// The manifests plugin. Runs without leader election, with administrator permissions.
#[derive(Clone, Debug)]
pub struct Manifests {
    directory: PathBuf,
}

impl Manifests {
    /// Creates the plugin for `directory`, which need not exist yet.
    pub fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    async fn list(&self) -> Result<Listing, PluginError> {
        let directory = self.directory.clone();
        Ok(spawn_blocking(move || Listing::of(&directory)).await?)
    }

    async fn follow(&self, context: &Context) -> Result<(), PluginError> {
        let (server, recorder) = (context.instance(), context.recorder("manifests"));
        let mut applier = Applier::new(context.client.clone(), recorder.clone(), server);
        let (mut listing, mut content) = (self.list().await?, None::<Content>);
        let (mut changed, mut due) = (Instant::now(), Some(Instant::now()));
        let (mut failures, mut reported, mut had_files) = (0u32, Vec::<String>::new(), None);
        loop {
            // Read the files before listing the directory again, so that a file modified during the read is
            // not used.
            let is_due = due.is_some_and(|due| due <= Instant::now());
            if is_due && content.as_ref().is_none_or(|content| !content.problems.is_empty()) {
                let files = listing.clone();
                content = Some(spawn_blocking(move || files.read()).await?);
            }
            let current = self.list().await?;
            if current != listing {
                (listing, content, failures) = (current, None, 0);
                (changed, due) = (Instant::now(), Some(Instant::now()));
            } else if let Some(content) = content.as_ref().filter(|_| is_due) {
                if !listing.files.is_empty() {
                    had_files = listing.identity;
                }
                let is_trusted = listing.identity.is_some() && listing.identity == had_files;
                let may_prune = is_trusted && changed.elapsed() >= limits::PRUNE_DELAY;
                let Outcome { mut problems, missing } = match applier.pass(content, may_prune).await {
                    Ok(outcome) => outcome,
                    Err(why) => Outcome { problems: vec![chain(&*why)], missing: 0 },
                };
                if missing > 0 && !is_trusted && problems.is_empty() {
                    problems.push(format!(
                        "{} is missing or empty, so its {missing} objects are kept; to delete them, put a .yaml file with only a comment there",
                        self.directory.display()
                    ));
                }
                failures = if problems.is_empty() { 0 } else { failures.saturating_add(1) };
                let pause = match (failures, missing) {
                    (0, 0) => (!content.manifests.is_empty()).then_some(limits::RESYNC),
                    (0, _) => Some(limits::POLL),
                    _ => Some(limits::RETRY.delay(failures)),
                };
                due = pause.map(|pause| Instant::now() + pause);
                if failures == 0 || failures >= limits::REPORT_AFTER {
                    problems.truncate(limits::REPORTS_MAX);
                    for problem in &problems {
                        recorder.event(
                            &inventory::reference(server),
                            EventType::Warning,
                            "ManifestFailed",
                            problem.as_str(),
                        );
                        if !reported.contains(problem) {
                            warn!(error = problem.as_str(), "cannot apply a manifest");
                        }
                    }
                    reported = problems;
                }
            }
            tokio::time::sleep(limits::POLL).await;
        }
    }
}

#[async_trait]
impl Plugin for Manifests {
    fn name(&self) -> &str {
        "manifests"
    }

    fn permissions(&self) -> Permissions {
        Permissions::new().allow(&["*"], "*", &["*"]).allow_paths(&["*"], &["*"])
    }

    fn leadership(&self) -> Leadership {
        Leadership::None
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        context.shutdown.run_until_cancelled(Box::pin(self.follow(&context))).await.unwrap_or(Ok(()))
    }
}
