//! The background checks. Listings run apart from the slow maintenance, so that a long prune of one repository
//! does not hide a loss in another.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use client::{clock, error::chain, volume_tasks};
use futures::FutureExt as _;
use tokio::sync::Semaphore;
use tracing::debug;

use super::{Repository, State, catalog, is_referenced, plan, status};
use crate::{
    Error, Files,
    controller::Shared,
    objects::{self, DAY, HOUR},
};

/// How often the backup location is checked for reachability, space and missing files.
pub const CHECK_PERIOD: Duration = Duration::from_secs(30);
/// S3 charges for each page of a listing. Repositories that need more pages take turns.
const PAGES_PER_PERIOD: usize = 10;
const PAGE_FILES: usize = 1000;
/// How often a sample of each repository is read back, in seconds.
pub const SAMPLE_PERIOD_S: i64 = HOUR;
/// How often the controller looks for due maintenance. This reads only from memory.
const MAINTENANCE_POLL: Duration = Duration::from_secs(5);
/// How many repositories are maintained at once. Each can need a restic process.
const MAINTAINED_MAX: usize = 2;
/// The delay after a cleanup that did not finish, which outlasts a stale lock.
const CLEANUP_RETRY_S: i64 = 20 * 60;

/// Background work on a repository.
enum Maintenance {
    Check,
    FullCheck,
    Sample,
    /// Keeps the size and the backup key of a deleted volume's repository current.
    Survey,
    Cleanup,
}

/// The state of a repository's volume.
struct VolumeState {
    /// Whether the volume or one of its VolumeSnapshots exists.
    exists: bool,
    is_idle: bool,
    /// Whether the volume may soon be restored, which a prune could disturb, or belongs to another cluster.
    is_unsettled: bool,
}

pub(crate) fn start(shared: &Arc<Shared>) {
    let (for_survey, for_maintenance) = (shared.clone(), shared.clone());
    let mut round = 0;
    shared.context.every(CHECK_PERIOD, move || {
        round += 1;
        let shared = for_survey.clone();
        async move {
            if let Err(error) = survey(&shared, round).await {
                debug!(error = chain(&error), "cannot check the backup location");
            }
        }
    });
    let slots = Arc::new(Semaphore::new(MAINTAINED_MAX));
    shared.context.every(MAINTENANCE_POLL, move || {
        for repository in for_maintenance.location.all() {
            let Ok(turn) = repository.maintaining.clone().try_lock_owned() else { continue };
            let (shared, slots) = (for_maintenance.clone(), slots.clone());
            for_maintenance.context.spawn(async move {
                let (_turn, slot) = (turn, slots.acquire().await);
                if status::is_reachable(&shared)
                    && let Err(error) = repository.maintain(&shared).await
                {
                    drop(slot);
                    repository.warn(&shared, "VolumeCheckFailed", &error);
                    tokio::time::sleep(CHECK_PERIOD).await;
                }
            });
        }
        async {}
    });
}

async fn survey(shared: &Shared, round: usize) -> Result<(), Error> {
    status::identify(shared).boxed().await?;
    let surveyed = async {
        let mut volumes = discover(shared).boxed().await?;
        volumes.retain(|volume| is_referenced(shared, volume));
        volumes.extend(shared.backups.index_values("volume"));
        let all: Vec<_> = volumes.iter().map(|volume| shared.location.repository(volume)).collect();
        let files = all.iter().map(|repository| repository.state.lock().files.as_ref().map_or(0, Files::len));
        let rounds =
            files.map(|files| 1 + files / PAGE_FILES).sum::<usize>().div_ceil(PAGES_PER_PERIOD).max(1);
        for repository in all.into_iter().skip(round % rounds).step_by(rounds) {
            repository.survey(shared).boxed().await?;
        }
        Ok(())
    };
    let result = surveyed.await;
    status::refresh(shared).boxed().await.and(result)
}

/// Lists the repositories, and surveys those that are new to this leader. The repository of a deleted volume
/// counts toward its namespace's limit until the administrator deletes it.
pub(super) async fn discover(shared: &Shared) -> Result<BTreeSet<String>, Error> {
    let volumes = BTreeSet::from_iter(shared.location.repositories.volumes().await?);
    shared.location.known.lock().retain(|volume, repository| {
        volumes.contains(volume) || Arc::strong_count(repository) > 1 || is_referenced(shared, volume)
    });
    for volume in &volumes {
        let repository = shared.location.repository(volume);
        if repository.state.lock().files.is_none() {
            repository.survey(shared).await?;
        }
    }
    Ok(volumes)
}

impl Repository {
    /// Reads the listing and the catalog, and updates the VolumeBackups.
    async fn survey(&self, shared: &Shared) -> Result<(), Error> {
        let read = async {
            if let Ok(_working) = self.working.try_lock() {
                self.list(shared).await?;
            }
            catalog(shared, &self.volume).await.map(drop)
        };
        match read.await {
            result @ (Ok(()) | Err(Error::Api(_))) => result,
            Err(error) => {
                status::identify(shared).await?;
                self.set_failure(shared, &error).await
            }
        }
    }

    async fn maintain(self: &Arc<Self>, shared: &Arc<Shared>) -> Result<(), Error> {
        let (situation, now) = (self.situation(shared), clock::now().as_second());
        let Some(due) = due(&self.state.lock(), &situation, now) else { return Ok(()) };
        match due {
            Maintenance::Check => {
                let Ok(_working) = self.working.try_lock() else { return Ok(()) };
                let checked = self.check(shared, None).boxed().await;
                // A node can upload a snapshot on which restic crashes or times out. It is not in the catalog,
                // so a cleanup deletes it. The situation is read again, because the check can take an hour.
                if matches!(checked, Err(Error::Restic(_) | Error::ResticFailed(..)))
                    && !self.situation(shared).is_unsettled
                {
                    self.clean(shared, None, plan::Cleanup::default()).boxed().await?;
                }
                checked?;
            }
            Maintenance::FullCheck => self.clone().check_fully(shared.clone()).boxed().await?,
            Maintenance::Sample => {
                self.read_sample(shared).boxed().await?;
                self.state.lock().sampled_s = now;
            }
            Maintenance::Survey => {
                self.survey(shared).boxed().await?;
                self.state.lock().sampled_s = now;
            }
            Maintenance::Cleanup => {
                let Ok(_working) = self.working.try_lock() else { return Ok(()) };
                self.state.lock().cleaned_s = now;
                self.clean(shared, None, plan::Cleanup { prunes: true, ..plan::Cleanup::default() })
                    .boxed()
                    .await?;
            }
        }
        Ok(())
    }

    fn situation(&self, shared: &Shared) -> VolumeState {
        let (volume, epoch) = (shared.volumes.by_name(&self.volume), self.state.lock().catalog.epoch);
        let operations = shared.operations.by_index("volume", &self.volume);
        VolumeState {
            exists: is_referenced(shared, &self.volume),
            is_idle: !operations.iter().any(|operation| plan::uses(operation, &self.volume)),
            is_unsettled: volume.is_some_and(|volume| {
                let node = objects::affinity(&volume).and_then(|name| shared.nodes.by_name(name));
                objects::is_unconfirmed(&volume)
                    || epoch > volume_tasks::epoch(&volume)
                    || !node.is_some_and(|node| client::nodes::is_ready(&node))
            }),
        }
    }
}

/// Returns the most urgent maintenance.
fn due(
    state: &State,
    &VolumeState { exists, is_idle, is_unsettled }: &VolumeState,
    now: i64,
) -> Option<Maintenance> {
    // The absolute difference keeps the schedule running after the clock was set back.
    let has_passed = |last_s: i64, period_s: i64| now.saturating_sub(last_s).saturating_abs() >= period_s;
    let is_in_use = exists && !state.catalog.backups.is_empty();
    let has_garbage = state.catalog.has_leftovers || is_in_use && has_passed(state.catalog.pruned, DAY);
    if exists && state.recheck_reason().is_some() || is_in_use && is_idle && state.needs_check() {
        Some(Maintenance::Check)
    } else if is_in_use && is_idle && state.is_suspect {
        Some(Maintenance::FullCheck)
    } else if has_garbage && is_idle && !is_unsettled && has_passed(state.cleaned_s, CLEANUP_RETRY_S) {
        Some(Maintenance::Cleanup)
    } else if has_passed(state.sampled_s, SAMPLE_PERIOD_S) {
        Some(if exists { Maintenance::Sample } else { Maintenance::Survey })
    } else {
        None
    }
}
