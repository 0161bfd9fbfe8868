//! Leader election.
//!
//! Uses a `coordination.k8s.io/v1` Lease. Each of the leader's writes carries a fencing token (a "fence"),
//! which the API server checks against the Lease.
//!
//! This module is independent of the work that leaders do. Each term increments `leaseTransitions`, even when
//! the same holder is re-elected, so the fencing token (holder identity and `leaseTransitions`) identifies
//! exactly one term (invariant C4). A former leader's writes are rejected regardless of its clock.
//!
//! A slow leader does not step down until it observes that it has lost the Lease. This is safe because the
//! API server checks the fencing token of each write. A sole candidate therefore never loses leadership. A
//! standby takes over:
//!
//! - immediately, when the holder has released the Lease or its process has exited (see [`Liveness`]);
//! - when the holder has missed a renewal and its machine is unreachable;
//! - when the holder reports that it is starved of CPU, and the standby is not;
//! - when the Lease has not changed for its duration, measured on the standby's clock and only while the
//!   standby can read the Lease.
//!
//! Informers outlive leadership terms and stay synced on standbys. All other leader state is dropped when
//! leadership is lost.

mod liveness;
mod starvation;
#[cfg(test)]
mod tests;

use std::{future::Future, sync::Arc, time::Duration};

use api::{
    Reason,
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

pub use self::liveness::{Connect, Liveness};
pub(crate) use self::starvation::Probe;
use self::{
    liveness::FailedProbes,
    starvation::{Detector, RunProbe},
};
use crate::{Client, Context, Error, clock, error::chain, limits, refs, timers};

/// The Lease, candidate identity and timing of an election.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    /// Namespace of the Lease.
    pub namespace: String,
    /// Name of the Lease.
    pub name: String,
    /// This candidate's identity. Must be unique among running candidates.
    pub identity: String,
    /// How long standbys wait for a renewal before taking over. Defaults to 15 s.
    pub lease: Duration,
    /// Interval at which the leader renews and standbys poll. Defaults to 2 s.
    pub retry: Duration,
}

impl Options {
    /// Uses the default timing and appends a random suffix to `identity`.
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

/// Optional resources that the host process provides to its plugins' elections.
#[derive(Clone, Default)]
pub(crate) struct Resources {
    /// A dedicated connection for the Lease, so that renewals do not queue behind the plugin's lists and
    /// writes.
    pub objects: Option<Arc<dyn Objects>>,
    /// A separate runtime for renewals, so that busy plugin threads cannot delay them.
    pub runtime: Option<Handle>,
    /// Liveness probing. If `None`, a killed leader is replaced only after its Lease expires.
    pub liveness: Option<Liveness>,
    /// Called while trying to acquire the Lease. Receives the server's error message if access is forbidden,
    /// or `None` if it is allowed.
    pub on_access: Option<Arc<OnAccess>>,
    /// Decides whether the leader may skip a Lease renewal. If `None`, every renewal is written.
    pub may_skip_renewal: Option<MaySkipRenewal>,
    /// Probes for CPU starvation. If `None`, this candidate neither reports it nor acts on a report.
    pub run_probe: Option<RunProbe>,
}

/// Decides whether a leader may skip a renewal, given the Lease name and the revision of the leader's last
/// write to the Lease. Must return `false` if the Lease has changed since then, or if another candidate may
/// exist.
pub type MaySkipRenewal = Arc<dyn Fn(&str, u64) -> bool + Send + Sync>;

type OnAccess = dyn Fn(Option<String>) + Send + Sync;

/// A candidate for leadership.
pub(crate) struct Elector {
    context: Context,
    resources: Resources,
    lock: Lock,
    /// The last observation of the Lease while another candidate held it.
    observed: Option<Observed>,
    /// Completes when the observed holder's process has exited.
    holder_ended: Fuse<BoxFuture<'static, ()>>,
    /// Failed probes of the holder, updated while `holder_ended` is polled.
    failed_probes: FailedProbes,
    /// The highest `leaseTransitions` value observed. Keeps fencing tokens unique if the Lease is deleted and
    /// recreated.
    transitions: i32,
    /// Whether no holder, including this candidate, has been observed yet.
    is_new: bool,
    /// The earliest time at which this candidate may try to replace a starved holder.
    replace_after: Instant,
}

struct Observed {
    holder: String,
    revision: u64,
    read_at: Instant,
    /// How long the Lease has been observed unchanged.
    silence: Duration,
    is_starved: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Ended {
    Finished,
    Lost,
    Resigned,
    Shutdown,
}

impl Elector {
    /// Creates a candidate for the plugin that owns `context`.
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
            failed_probes: FailedProbes::default(),
            transitions: 0,
            is_new: true,
            replace_after: Instant::now(),
        }
    }

    /// Campaigns and runs `lead` once per term until shutdown. `lead` gets a fenced context whose `shutdown`
    /// is canceled when the term ends, and then has [`limits::STEP_DOWN_TIMEOUT`] to return. If `lead`
    /// returns on its own, the Lease is released and this method returns. The Lease is also released at
    /// shutdown for a fast handover.
    ///
    /// `lead` can resign by canceling its `shutdown`. The candidate then releases the Lease and pauses so
    /// that a standby can acquire it.
    ///
    /// A candidate that starts as a standby calls `lead` once with an already expired leadership term, in
    /// which all writes fail. That call starts the informers, so that their caches are warm when the
    /// candidate is elected.
    pub async fn run<F, Fut>(mut self, mut lead: F)
    where
        F: FnMut(Context) -> Fut,
        Fut: Future<Output = ()>,
    {
        let shutdown = self.context.shutdown.clone();
        while let Some(won) = shutdown.run_until_cancelled(self.campaign()).await {
            let term = shutdown.child_token();
            self.context.informers.set_standby(won.is_none());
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
            let detector = Arc::new(Detector::default());
            if let Some(run_probe) = self.resources.run_probe.clone() {
                renewals.spawn_on(detector.clone().run(run_probe).boxed(), &runtime);
            }
            renewals.spawn_on(
                self.lock
                    .clone()
                    .renew_until_lost(lease, fence.clone(), context.recovered.clone(), detector.clone())
                    .boxed(),
                &runtime,
            );
            let mut work = Box::pin(lead(context)).fuse();
            let ended = tokio::select! {
                biased;
                () = shutdown.cancelled() => Ended::Shutdown,
                _ = renewals.join_next() => Ended::Lost,
                () = term.cancelled() => Ended::Resigned,
                // Check again whether the leadership term was canceled. The leader's work may have resigned
                // on another thread and finished after the cancellation branch above was polled.
                () = &mut work => if term.is_cancelled() { Ended::Resigned } else { Ended::Finished },
            };
            term.cancel();
            if detector.is_starved() {
                self.replace_after = Instant::now() + limits::STARVED_HOLDER_BACKOFF;
            }
            if !work.is_terminated() && tokio::time::timeout(limits::STEP_DOWN_TIMEOUT, work).await.is_err() {
                warn!(lease = name, "leader task did not stop in time and was aborted");
            }
            renewals.shutdown().await;
            self.context.informers.drop_ended_handlers();
            self.context.informers.set_standby(true);
            match ended {
                Ended::Finished | Ended::Shutdown => return self.lock.release(&fence).boxed().await,
                Ended::Lost => warn!(lease = name, term = fence.transitions, "leadership lost"),
                Ended::Resigned => {
                    self.lock.release(&fence).boxed().await;
                    // After resigning, wait long enough for each standby to read the Lease twice, so that one
                    // of them can acquire it.
                    shutdown.run_until_cancelled(tokio::time::sleep(self.lock.options.retry * 2)).await;
                }
            }
        }
    }

    /// Retries until the Lease is acquired, and returns it. If this candidate's very first read shows that
    /// another candidate holds the Lease, returns `None` instead, so that the caller can warm up as a
    /// standby.
    fn campaign(&mut self) -> BoxFuture<'_, Option<Lease>> {
        Box::pin(async move {
            let (retry, mut failures) = (self.lock.options.retry, 0u32);
            let mut replaces_starved = false;
            loop {
                let was_new = self.is_new;
                let attempt = tokio::time::timeout(
                    self.lock.call_timeout(),
                    self.try_acquire(std::mem::take(&mut replaces_starved)),
                )
                .await;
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
                        replaces_starved = self.may_replace_starved().await;
                        if replaces_starved {
                            continue;
                        }
                        // Poll faster while the holder is unreachable, so that it is replaced as soon as it
                        // misses a renewal.
                        let pause = if self.failed_probes.is_unreachable() { retry / 8 } else { retry };
                        pause.mul_f64(rand::random_range(0.8..1.0))
                    }
                    failed => {
                        if let Ok(Err(error)) = failed {
                            debug!(
                                lease = self.lock.options.name,
                                error = chain(&error),
                                "failed to acquire the lease"
                            );
                        }
                        // Reset the expiry timer: if this candidate cannot read the Lease, the holder may be
                        // unable to renew it too.
                        self.observed.iter_mut().for_each(|observed| observed.silence = Duration::ZERO);
                        failures = failures.saturating_add(1);
                        // The store is often electing a leader too, and a killed leader must be replaced
                        // within 2 s.
                        retry::FAILOVER.delay(failures)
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

    /// Whether the observed holder is starved of CPU and this candidate would do better.
    async fn may_replace_starved(&mut self) -> bool {
        let Some(run_probe) = &self.resources.run_probe else { return false };
        let is_starved = self.observed.as_ref().is_some_and(|observed| observed.is_starved);
        if !is_starved || Instant::now() < self.replace_after {
            return false;
        }
        let passes = run_probe(Probe::STANDBY).await;
        if passes {
            info!(lease = self.lock.options.name, "the leader is starved of CPU; trying to replace it");
        } else {
            self.replace_after = Instant::now() + limits::STARVED_STANDBY_BACKOFF;
        }
        passes
    }

    async fn try_acquire(&mut self, replaces_starved: bool) -> Result<Option<Lease>, Error> {
        let found = self.lock.read().await?;
        if found.as_ref().is_some_and(|lease| !self.is_free(lease, replaces_starved)) {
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
        starvation::report(&mut lease, identity, false);
        let client = &self.lock.client;
        if exists { client.update(&lease).await } else { client.create(&lease).await }.map(Some)
    }

    /// Records an observation of the Lease and returns whether it can be acquired.
    fn is_free(&mut self, lease: &Lease, replaces_starved: bool) -> bool {
        let (options, spec) = (&self.lock.options, lease.spec.as_ref());
        let holder = spec.and_then(|spec| spec.holder_identity.as_deref()).unwrap_or("");
        self.transitions = self.transitions.max(transitions(lease));
        if holder.is_empty() || holder == options.identity {
            return true;
        }
        let (revision, read_at) = (refs::revision(&lease.metadata), Instant::now());
        let mut silence = Duration::ZERO;
        match self.observed.as_ref().filter(|observed| observed.holder == holder) {
            // Count at most one retry interval toward the Lease's expiry. A longer gap between reads means
            // that this process or the API server stalled, not the holder.
            Some(observed) if observed.revision == revision => {
                silence = observed.silence + read_at.duration_since(observed.read_at).min(options.retry);
            }
            Some(_) => {}
            None => {
                let liveness = self.resources.liveness.as_ref();
                self.failed_probes = FailedProbes::default();
                let failed_probes = self.failed_probes.clone();
                let ended = liveness
                    .and_then(|liveness| liveness.holder_exited(lease, holder, self.is_new, failed_probes));
                self.holder_ended = ended.unwrap_or_else(|| futures::future::pending().boxed()).fuse();
            }
        }
        let is_starved = starvation::is_reported(lease, holder);
        self.observed = Some(Observed { holder: holder.to_owned(), revision, read_at, silence, is_starved });
        self.is_new = false;
        let _ = (&mut self.holder_ended).now_or_never();
        let seconds = spec.and_then(|spec| u64::try_from(spec.lease_duration_seconds?).ok());
        // A holder that keeps renewing is alive, even if it is unreachable from here.
        let is_cut_off = self.failed_probes.is_unreachable() && silence >= options.retry * 3 / 2;
        self.holder_ended.is_terminated()
            || is_cut_off
            || is_starved && replaces_starved
            || silence >= seconds.map_or(options.lease, Duration::from_secs)
    }
}

/// Reads and writes the election's Lease.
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

    /// The request timeout, short enough to allow a retry before the Lease expires.
    fn call_timeout(&self) -> Duration {
        (self.options.lease / 2).max(timers::LEADER_CALL_TIMEOUT_MIN)
    }

    async fn read(&self) -> Result<Option<Lease>, Error> {
        self.client.namespaced(&self.options.namespace).get_opt(&self.options.name).await
    }

    /// Renews the Lease until it is known to be lost.
    async fn renew_until_lost(
        self,
        mut lease: Lease,
        fence: Fence,
        recovered: Arc<Notify>,
        detector: Arc<Detector>,
    ) {
        let mut has_failed = false;
        loop {
            let retry = self.options.retry;
            let due =
                Instant::now() + if has_failed { retry / 2 } else { clock::until_tick(clock::now(), retry) };
            tokio::time::sleep_until(due).await;
            let revision = refs::revision(&lease.metadata);
            // Only a renewal can withdraw a report of starvation.
            let must_write = has_failed || starvation::is_reported(&lease, &fence.holder);
            if !must_write && self.may_skip_renewal.as_ref().is_some_and(|may| may(&fence.name, revision)) {
                continue;
            }
            detector.observe_timer(due.elapsed());
            let had_failed = std::mem::replace(&mut has_failed, true);
            let renewal = self.renew(&lease, &fence, detector.is_starved());
            match tokio::time::timeout(self.call_timeout(), renewal).await {
                Ok(Ok(Some(newer))) => {
                    (lease, has_failed) = (newer, false);
                    if had_failed {
                        recovered.notify_waiters();
                    }
                }
                Ok(Ok(None)) => return,
                Ok(Err(error)) => {
                    debug!(lease = fence.name, error = chain(&error), "failed to renew the lease")
                }
                Err(_) => debug!(lease = fence.name, "lease renewal timed out"),
            }
        }
    }

    /// Updates `renewTime`. Returns `None` if the Lease has been lost.
    async fn renew(&self, lease: &Lease, fence: &Fence, is_starved: bool) -> Result<Option<Lease>, Error> {
        let write = |mut lease: Lease| async move {
            lease.spec.get_or_insert_default().renew_time = Some(clock::micro_time());
            starvation::report(&mut lease, &fence.holder, is_starved);
            self.client.update(&lease).await.map(Some)
        };
        match write(lease.clone()).await {
            // A conflict does not prove that the Lease is lost: an earlier renewal may have succeeded
            // although its response never arrived.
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
            Err(_) => debug!(lease = fence.name, "lease release timed out"),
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
