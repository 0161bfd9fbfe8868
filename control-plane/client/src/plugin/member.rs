//! Supervises one plugin during a leadership term. Restarts the plugin on failure, and gives up leadership
//! after repeated failures.

use std::sync::Arc;

use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

use super::{
    Connection, Context, Leadership, Plugin,
    grant::{self, Grant},
    monitor::State,
};
use crate::limits;

/// A supervised plugin.
pub(super) struct Member {
    pub(super) plugin: Arc<dyn Plugin>,
    pub(super) grant: Arc<Grant>,
    pub(super) connection: Connection,
    /// The field manager for the plugin's writes.
    pub(super) manager: String,
    pub(super) leadership: Leadership,
    /// When the plugin last gave up its Lease.
    pub(super) resigned_at: Mutex<Option<Instant>>,
    pub(super) state: Arc<State>,
}

impl Member {
    /// Runs the plugin until the leadership term ends. `tried` is canceled after the first attempt to write
    /// the plugin's RBAC roles.
    pub(super) async fn supervise(self: Arc<Self>, term: Context, tried: Option<CancellationToken>) {
        if let Some(tried) = tried {
            let in_force = async {
                tried.cancelled().await;
                grant::wait_until_effective(&self.connection.objects, &self.grant).await;
            };
            term.shutdown.run_until_cancelled(in_force).await;
        }
        // The first delay gives informers time to see the writes that the plugin made before it failed.
        let (mut backoff, mut streak) = (retry::RESTART.backoff(), 0u32);
        while !term.shutdown.is_cancelled() {
            let started = Instant::now();
            let context = self.context(&term);
            let informers = context.informers.clone();
            let Some(failure) = self.run_once(&term, context).await else { break };
            if started.elapsed() > retry::RESTART.max() {
                backoff.reset();
            }
            streak = if started.elapsed() > limits::STABLE_RUN_MIN { 1 } else { streak.saturating_add(1) };
            self.state.restarts.inc();
            if streak >= limits::RESIGN_FAILURES && self.may_resign() {
                error!(
                    plugin = self.plugin.name(),
                    error = failure,
                    "plugin failed repeatedly; releasing its Lease"
                );
                *self.resigned_at.lock() = Some(Instant::now());
                // Resign leadership. The plugin is reported as unhealthy until this process next tries to
                // acquire the Lease.
                term.shutdown.cancel();
                break;
            }
            let pause = backoff.next_delay();
            error!(
                plugin = self.plugin.name(),
                error = failure,
                ?pause,
                "a plugin failed and will be restarted"
            );
            term.informers.drop_ended_handlers();
            term.shutdown.run_until_cancelled(tokio::time::sleep(pause)).await;
            // Before restarting the plugin, wait until the caches reflect the writes that it made before it
            // failed. Otherwise, it could create duplicate pods.
            let catch_up = async {
                while let Err(error) = informers.catch_up().await {
                    warn!(plugin = self.plugin.name(), %error, "waiting for the API server before restarting a plugin");
                    tokio::time::sleep(pause).await;
                }
            };
            if self.is_elected() {
                term.shutdown.run_until_cancelled(catch_up).await;
            }
            *self.state.failure.lock() = None;
        }
    }

    fn is_elected(&self) -> bool {
        self.leadership != Leadership::None
    }

    fn may_resign(&self) -> bool {
        match self.leadership {
            Leadership::Elected => true,
            Leadership::Group(_) => {
                self.resigned_at.lock().is_none_or(|at| at.elapsed() >= limits::GROUP_RESIGN_INTERVAL)
            }
            Leadership::None => false,
        }
    }

    /// Runs the plugin once. Returns the reason for its failure, or `None` if the leadership term has ended.
    async fn run_once(&self, term: &Context, context: Context) -> Option<String> {
        assert_eq!(
            context.fence().is_some(),
            self.is_elected(),
            "C4: an elected plugin writes under a fence"
        );
        let (run, shutdown) = (context.run.clone(), context.shutdown.clone());
        let _abort = (shutdown.clone().drop_guard(), run.tasks.stop_signal().clone().drop_guard());
        let _running = Running(&self.state);
        *self.state.current.lock() = Some(run.report.clone());
        *self.state.informers.lock() = Some(context.informers.clone());
        let (plugin, own) = (self.plugin.clone(), context.clone());
        context.spawn_task(async move { plugin.run(own).await }.boxed());
        let mut failed = run.failure.subscribe();
        let failed = async move {
            // This wait cannot fail, because `run` owns the channel's sender.
            let _ = failed.wait_for(|failure| failure.is_some()).await;
        };
        shutdown.run_until_cancelled(failed).await;
        let failure = run.failure.borrow().clone();
        // If the plugin canceled its own shutdown token, treat that as a failure. Otherwise, it would stay
        // stopped for the rest of the leadership term.
        let failure = failure.unwrap_or_else(|| "cancelled its own shutdown token".to_owned());
        let failure = (!term.shutdown.is_cancelled()).then_some(failure);
        self.state.failure.lock().clone_from(&failure);
        shutdown.cancel();
        if !run.tasks.drain(limits::STEP_DOWN_TIMEOUT).await {
            warn!(plugin = self.plugin.name(), "a plugin did not stop in time and was aborted");
        }
        failure
    }

    pub(super) fn context(&self, term: &Context) -> Context {
        term.for_run(self.plugin.name(), &self.manager, &self.connection)
    }
}

/// A drop guard that clears a plugin's health report and metrics when its run ends.
struct Running<'a>(&'a State);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        *self.0.current.lock() = None;
        *self.0.informers.lock() = None;
    }
}
