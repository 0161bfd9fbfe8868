//! Leader election.
//!
//! Leadership on a `coordination.k8s.io/v1` Lease, with a fence for every write of the leader.
//!
//! Knows the Lease; must not know what leaders do. Each term increments `leaseTransitions`, also when the holder follows itself, so
//! a fence (holder, transitions) names exactly one term (invariant C4): a former leader's writes are refused whatever its clock says.
//!
//! Slow is not dead. Because its writes are fenced, a leader keeps its term until it reads that the Lease is no longer its own; so
//! a candidate without rivals never loses one. A standby takes over
//!
//! - at once, when the holder has released the Lease or its process has ended (see [`Liveness`]);
//! - when the holder has missed a renewal and its machine takes no connections any more;
//! - when the Lease has not changed for its duration. Only time in which the standby could read the Lease counts, on its own clock.
//!
//! Informers outlive terms and are warm on standbys. Everything else that a leader builds is dropped when its term ends.

mod liveness;
#[cfg(test)]
mod tests;

use std::{future::Future, sync::Arc, time::Duration};

use api::{
    Reason,
    known_bugs::{self, Bug},
    objects::{Fence, Objects},
};
use futures::{
    FutureExt,
    future::{BoxFuture, Fuse, FusedFuture},
};
use k8s_openapi::{
    api::coordination::v1::{Lease, LeaseSpec},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use tokio::{runtime::Handle, sync::Notify, task::JoinSet, time::Instant};
use tracing::{debug, info, warn};

use self::liveness::Unanswered;
pub use self::liveness::{Connect, Liveness};
use crate::{Client, Context, Error, backoff::Backoff, clock, error::chain, limits, refs};

/// Which Lease, who we are, and how patient everybody is.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    /// Namespace of the Lease.
    pub namespace: String,
    /// Name of the Lease.
    pub name: String,
    /// Who we are; must be unique among candidates that live at the same time.
    pub identity: String,
    /// How long others wait for us when we lead and are silent. Default 15 s.
    pub lease: Duration,
    /// Time between two renewals, and between two reads of a standby. Default 2 s.
    pub retry: Duration,
}

impl Options {
    /// With the usual times, and an identity made unique per process.
    pub fn new(namespace: &str, name: &str, identity: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            identity: format!("{identity}_{}", uuid::Uuid::new_v4()),
            lease: Duration::from_secs(15),
            retry: Duration::from_secs(2),
        }
    }
}

/// What a process can offer to the elections of its plugins. All of it is optional.
#[derive(Clone, Default)]
pub(crate) struct Resources {
    /// A connection for the Lease alone, so that renewals do not queue behind the plugin's lists and writes.
    pub objects: Option<Arc<dyn Objects>>,
    /// Where renewals run, so that they do not wait for one of the plugin's threads.
    pub runtime: Option<Handle>,
    /// Without it, a process that was killed is replaced only when its Lease has expired.
    pub liveness: Option<Liveness>,
    /// Called during a campaign with the server's message if access to the Lease is forbidden, and with `None` if it is allowed.
    pub on_access: Option<Arc<OnAccess>>,
    /// Without it, every renewal is written.
    pub may_skip_renewal: Option<MaySkipRenewal>,
}

/// Decides whether a leader may skip a renewal, given the name of its Lease and the revision at which it last wrote it. It must
/// return false if the Lease has changed since, or if there may be another candidate.
pub type MaySkipRenewal = Arc<dyn Fn(&str, u64) -> bool + Send + Sync>;

type OnAccess = dyn Fn(Option<String>) + Send + Sync;

/// A candidate for leadership.
pub(crate) struct Elector {
    context: Context,
    resources: Resources,
    lock: Lock,
    /// The Lease as last read while somebody else held it.
    observed: Option<Observed>,
    /// Completes when the process of that holder has ended.
    holder_ended: Fuse<BoxFuture<'static, ()>>,
    /// Counted while `holder_ended` is polled.
    unanswered: Unanswered,
    /// The highest count of terms seen. It keeps fences unique when the Lease is deleted.
    transitions: i32,
    /// Whether no holder has been seen yet, ourselves included.
    is_new: bool,
}

struct Observed {
    holder: String,
    revision: u64,
    read_at: Instant,
    /// For how long the Lease was seen not to change.
    silence: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Ended {
    Finished,
    Lost,
    Resigned,
    Shutdown,
}

impl Elector {
    /// A candidate for the plugin that has this context.
    pub fn new(mut context: Context, options: Options, resources: Resources) -> Self {
        context.connect = resources.liveness.as_ref().map(|liveness| liveness.connect.clone());
        let objects = resources.objects.clone().unwrap_or_else(|| context.client.objects().clone());
        let lock = Lock {
            client: Client::new(objects),
            options,
            may_skip_renewal: resources.may_skip_renewal.clone(),
        };
        Self {
            context,
            resources,
            lock,
            observed: None,
            holder_ended: Fuse::terminated(),
            unanswered: Unanswered::default(),
            transitions: 0,
            is_new: true,
        }
    }

    /// Campaigns, and runs `lead` once per term until shutdown. Its context is fenced, and its `shutdown` ends with the term; `lead`
    /// then has [`limits::STEP_DOWN_TIMEOUT`] to return. If `lead` returns on its own, the Lease is released and this returns too. It
    /// is also released at shutdown, so that another candidate need not wait.
    ///
    /// `lead` resigns by cancelling its `shutdown`: the Lease is released, and this candidate lets the standbys go first.
    ///
    /// A candidate that begins as a standby calls `lead` once for a term that is already over, and can write nothing. The informers
    /// that `lead` asks for then are warm when a real term begins.
    pub async fn run<F, Fut>(mut self, mut lead: F)
    where
        F: FnMut(Context) -> Fut,
        Fut: Future<Output = ()>,
    {
        let shutdown = self.context.shutdown.clone();
        while let Some(won) = shutdown.run_until_cancelled(self.campaign()).await {
            let term = shutdown.child_token();
            let Some(lease) = won else {
                term.cancel();
                lead(self.context.for_term(self.lock.fence(-1), 0, term)).await;
                continue;
            };
            let (name, fence) = (&self.lock.options.name, self.lock.fence(transitions(&lease)));
            info!(lease = name, identity = fence.holder, term = fence.transitions, "leading");
            let context = self.context.for_term(fence.clone(), refs::revision(&lease.metadata), term.clone());
            let mut renewals = JoinSet::new();
            let runtime = self.resources.runtime.clone().unwrap_or_else(Handle::current);
            renewals.spawn_on(
                self.lock.clone().hold(lease, fence.clone(), context.recovered.clone()).boxed(),
                &runtime,
            );
            let mut work = Box::pin(lead(context)).fuse();
            let ended = tokio::select! {
                biased;
                () = shutdown.cancelled() => Ended::Shutdown,
                _ = renewals.join_next() => Ended::Lost,
                () = term.cancelled() => Ended::Resigned,
                // Work on another thread may resign and end between these two polls.
                () = &mut work => if term.is_cancelled() { Ended::Resigned } else { Ended::Finished },
            };
            term.cancel();
            if !work.is_terminated() && tokio::time::timeout(limits::STEP_DOWN_TIMEOUT, work).await.is_err() {
                warn!(lease = name, "the leader's work did not end in time and was stopped");
            }
            renewals.shutdown().await;
            self.context.informers.drop_ended_handlers();
            match ended {
                Ended::Finished | Ended::Shutdown => return self.lock.release(&fence).boxed().await,
                Ended::Lost => warn!(lease = name, term = fence.transitions, "leadership lost"),
                Ended::Resigned => {
                    self.lock.release(&fence).boxed().await;
                    // Each standby reads the Lease twice in this time.
                    shutdown.run_until_cancelled(tokio::time::sleep(self.lock.options.retry * 2)).await;
                }
            }
        }
    }

    /// Tries until the Lease is won. Answers `None` once, if it is somebody else's at the first look.
    fn campaign(&mut self) -> BoxFuture<'_, Option<Lease>> {
        Box::pin(async move {
            let (retry, mut failures) = (self.lock.options.retry, 0u32);
            loop {
                let was_new = self.is_new;
                let attempt = tokio::time::timeout(self.lock.call_timeout(), self.try_acquire()).await;
                if let (Some(on_access), Ok(outcome)) = (&self.resources.on_access, &attempt) {
                    match outcome {
                        Ok(_) => on_access(None),
                        Err(error) if error.is(Reason::Forbidden) => on_access(Some(chain(error))),
                        Err(_) => {}
                    }
                }
                let pause = match attempt {
                    Ok(Ok(Some(lease))) => {
                        (self.observed, self.holder_ended) = (None, Fuse::terminated());
                        (self.transitions, self.is_new) = (transitions(&lease), false);
                        return Some(lease);
                    }
                    Ok(Ok(None)) if was_new => return None,
                    Ok(Ok(None)) => {
                        failures = 0;
                        // An unreachable holder is replaced as soon as it misses a renewal.
                        let pause = if self.unanswered.is_unreachable() { retry / 8 } else { retry };
                        pause.mul_f64(rand::random_range(0.8..1.0))
                    }
                    failed => {
                        if let Ok(Err(error)) = failed {
                            debug!(lease = self.lock.options.name, error = chain(&error), "cannot campaign");
                        }
                        // While the Lease cannot be read, its holder may not be able to renew it either.
                        self.observed.iter_mut().for_each(|observed| observed.silence = Duration::ZERO);
                        failures = failures.saturating_add(1);
                        CAMPAIGN_BACKOFF.jittered(failures)
                    }
                };
                let is_watched = !self.holder_ended.is_terminated();
                tokio::select! {
                    biased;
                    () = &mut self.holder_ended, if is_watched => {}
                    () = tokio::time::sleep(pause) => {}
                }
            }
        })
    }

    async fn try_acquire(&mut self) -> Result<Option<Lease>, Error> {
        let found = self.lock.read().await?;
        if found.as_ref().is_some_and(|lease| !self.is_free(lease)) {
            return Ok(None);
        }
        let Options { namespace, name, identity, lease: duration, .. } = &self.lock.options;
        let exists = found.is_some();
        let mut lease = found.unwrap_or_else(|| {
            let (namespace, name) = (Some(namespace.clone()), Some(name.clone()));
            Lease { metadata: ObjectMeta { namespace, name, ..ObjectMeta::default() }, spec: None }
        });
        let now = clock::micro_time();
        lease.spec = Some(LeaseSpec {
            holder_identity: Some(identity.clone()),
            lease_duration_seconds: Some(i32::try_from(duration.as_secs().max(1)).unwrap_or(i32::MAX)),
            acquire_time: Some(now.clone()),
            renew_time: Some(now),
            lease_transitions: Some(self.transitions.max(transitions(&lease)).checked_add(1).unwrap_or(0)),
            ..LeaseSpec::default()
        });
        if let Some(liveness) = &self.resources.liveness {
            liveness.publish(&mut lease, identity);
        }
        let client = &self.lock.client;
        if exists { client.update(&lease).await } else { client.create(&lease).await }.map(Some)
    }

    /// Takes note of the Lease, and says whether it may be taken.
    fn is_free(&mut self, lease: &Lease) -> bool {
        let (options, spec) = (&self.lock.options, lease.spec.as_ref());
        let holder = spec.and_then(|spec| spec.holder_identity.as_deref()).unwrap_or("");
        self.transitions = self.transitions.max(transitions(lease));
        if holder.is_empty() || holder == options.identity {
            return true;
        }
        let (revision, read_at) = (refs::revision(&lease.metadata), Instant::now());
        let mut silence = Duration::ZERO;
        match self.observed.as_ref().filter(|observed| observed.holder == holder) {
            // If the reads were further apart than planned, we or the API stood still, which says nothing about the holder.
            Some(observed) if observed.revision == revision => {
                silence = observed.silence + read_at.duration_since(observed.read_at).min(options.retry);
            }
            Some(_) => {}
            None => {
                let liveness = self.resources.liveness.as_ref();
                self.unanswered = Unanswered::default();
                let unanswered = self.unanswered.clone();
                let ended =
                    liveness.and_then(|liveness| liveness.ended(lease, holder, self.is_new, unanswered));
                self.holder_ended = ended.unwrap_or_else(|| futures::future::pending().boxed()).fuse();
            }
        }
        self.observed = Some(Observed { holder: holder.to_owned(), revision, read_at, silence });
        self.is_new = false;
        let _ = (&mut self.holder_ended).now_or_never();
        let seconds = spec.and_then(|spec| u64::try_from(spec.lease_duration_seconds?).ok());
        // A holder that renews is alive, whoever cannot reach it.
        let is_cut_off = self.unanswered.is_unreachable() && silence >= options.retry * 3 / 2;
        self.holder_ended.is_terminated()
            || is_cut_off
            || silence >= seconds.map_or(options.lease, Duration::from_secs)
    }
}

const CAMPAIGN_BACKOFF: Backoff =
    Backoff { first: limits::CAMPAIGN_RETRY_FIRST, max: limits::CAMPAIGN_RETRY_MAX };

/// Access to the Lease.
#[derive(Clone)]
struct Lock {
    client: Client,
    options: Options,
    may_skip_renewal: Option<MaySkipRenewal>,
}

impl Lock {
    fn fence(&self, transitions: i32) -> Fence {
        let Options { namespace, name, identity, .. } = self.options.clone();
        Fence { namespace, name, holder: identity, transitions: i64::from(transitions) }
    }

    /// A call that hangs is given up in time for another one before the Lease expires.
    fn call_timeout(&self) -> Duration {
        (self.options.lease / 2).max(limits::CAMPAIGN_CALL_TIMEOUT_MIN)
    }

    async fn read(&self) -> Result<Option<Lease>, Error> {
        self.client.find(&self.options.namespace, &self.options.name).await
    }

    /// Renews until the Lease is known to be no longer ours.
    async fn hold(self, mut lease: Lease, fence: Fence, recovered: Arc<Notify>) {
        let (mut renewed, mut has_failed) = (Instant::now(), false);
        loop {
            tokio::time::sleep(if has_failed { self.options.retry / 2 } else { self.options.retry }).await;
            if known_bugs::is_on(Bug::K1) && renewed.elapsed() > self.options.retry + Duration::from_secs(1) {
                return;
            }
            let revision = refs::revision(&lease.metadata);
            if !has_failed && self.may_skip_renewal.as_ref().is_some_and(|may| may(&fence.name, revision)) {
                renewed = Instant::now();
                continue;
            }
            let had_failed = std::mem::replace(&mut has_failed, true);
            match tokio::time::timeout(self.call_timeout(), self.renew(&lease, &fence)).await {
                Ok(Ok(Some(newer))) => {
                    (lease, renewed, has_failed) = (newer, Instant::now(), false);
                    if had_failed {
                        recovered.notify_waiters();
                    }
                }
                Ok(Ok(None)) => return,
                Ok(Err(error)) => debug!(lease = fence.name, error = chain(&error), "cannot renew"),
                Err(_) => debug!(lease = fence.name, "a renewal took too long"),
            }
        }
    }

    /// Writes a new renew time; `None` if the Lease is no longer ours.
    async fn renew(&self, lease: &Lease, fence: &Fence) -> Result<Option<Lease>, Error> {
        let write = |mut lease: Lease| async move {
            lease.spec.get_or_insert_default().renew_time = Some(clock::micro_time());
            self.client.update(&lease).await.map(Some)
        };
        match write(lease.clone()).await {
            // Perhaps an earlier renewal was written although its answer was lost.
            Err(error) if error.is_conflict() || error.is_not_found() => match self.read().await? {
                Some(lease) if is_term(&lease, fence) => write(lease).await,
                _ => Ok(None),
            },
            written => written,
        }
    }

    async fn release(&self, fence: &Fence) {
        let release = async {
            let Some(mut lease) = self.read().await?.filter(|lease| is_term(lease, fence)) else {
                return Ok(());
            };
            let spec = lease.spec.get_or_insert_default();
            spec.holder_identity = Some(String::new());
            spec.lease_duration_seconds = Some(1);
            spec.renew_time = Some(clock::micro_time());
            self.client.update(&lease).await.map(drop)
        };
        match tokio::time::timeout(limits::RELEASE_TIMEOUT, release).await {
            Ok(Ok(())) => info!(lease = fence.name, "leadership released"),
            Ok(Err(error)) => debug!(lease = fence.name, error = chain(&error), "cannot release the lease"),
            Err(_) => debug!(lease = fence.name, "releasing the lease took too long"),
        }
    }
}

fn transitions(lease: &Lease) -> i32 {
    lease.spec.as_ref().and_then(|spec| spec.lease_transitions).unwrap_or(0)
}

fn is_term(lease: &Lease, fence: &Fence) -> bool {
    lease.spec.as_ref().is_some_and(|spec| {
        spec.holder_identity.as_deref() == Some(&fence.holder)
            && spec.lease_transitions.map(i64::from) == Some(fence.transitions)
    })
}
