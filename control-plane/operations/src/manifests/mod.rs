//! Applies a directory of manifests server-side: at the start, when a file changes, and against drift. Deletes what is removed from it.
//!
//! Every server has a directory of its own, and records in an inventory which objects that holds. So the directories need not be equal:
//!
//! - Only an object that a manifest created is deleted. Any other object only loses the fields that the manifest set.
//! - An object is deleted by the last server that had it. A server that never had it deletes nothing.
//! - Of two different manifests of one object, the one that changed last is applied.
//! - Nothing is deleted while a file cannot be read or applied, while a file or a subdirectory is empty, or while the directory is missing.
//! - An empty directory deletes only if this process saw it become empty: it may be a mount point that is not mounted.

mod directory;
mod inventory;
mod limits;
mod pass;
mod plan;

use std::path::PathBuf;

use async_trait::async_trait;
use client::{Context, Leadership, Plugin, PluginError, Rights, error::chain, events::EventType};
use tokio::{task::spawn_blocking, time::Instant};
use tracing::warn;

pub use self::directory::documents;
use self::{
    directory::{Content, Listing},
    pass::{Applier, Outcome},
};

/// The field manager of what is applied.
const FIELD_MANAGER: &str = "kontiki-manifests";
/// Marks an object that a manifest created. The value names the object, because annotations get copied to other objects.
const CREATED: &str = "kontiki.io/created-by-manifest";
/// An object with this annotation set to `false` is never deleted.
const PRUNE: &str = "kontiki.io/prune";

/// The plugin. It runs in every server that has it, with the rights of an administrator.
#[derive(Clone, Debug)]
pub struct Manifests {
    directory: PathBuf,
}

impl Manifests {
    /// For this directory, which need not exist yet.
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
            // Read before the directory is listed again, so that a file that changes meanwhile is not used.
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
                    _ => Some(limits::RETRY.after(failures)),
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
                            warn!(error = problem.as_str(), "a manifest has a problem");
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

    fn rights(&self) -> Rights {
        Rights::new().allow(&["*"], "*", &["*"]).allow_paths(&["*"], &["*"])
    }

    fn leadership(&self) -> Leadership {
        Leadership::None
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        context.shutdown.run_until_cancelled(Box::pin(self.follow(&context))).await.unwrap_or(Ok(()))
    }
}
