//! API Priority and Fairness. Under overload, decides which requests execute, which are queued, and which are
//! rejected with 429.
//!
//! ```text
//!   request --schema--> FlowSchema, flow --> priority level --dispatcher--> seats --> executed
//!                                                                '--> a queue of the flow's hand --> seats, or 429
//!   controller: stored FlowSchemas and PriorityLevelConfigurations --> configuration
//! ```
//!
//! The objects, defaults, headers and metrics follow Kubernetes (KEP-1040). A request that finds a free seat
//! takes one lock when it starts and one when it finishes, and does not allocate.

mod configuration;
mod controller;
mod dispatcher;
mod metrics;
mod queues;
mod retry_delay;
mod schema;
mod seats;

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
    time::{Duration, Instant},
};

use api::Status;
use arc_swap::ArcSwap;
use http::{HeaderMap, HeaderName};
use parking_lot::Mutex;
use registry::Registry;
use serde_json::Value;
use tokio::sync::oneshot;

pub use controller::follow;
pub use metrics::Metrics;

use self::{
    configuration::{Configuration, Route},
    dispatcher::{Arrival, Dispatcher, Rejection, Request, Ticket},
};
use crate::{authn::Identity, inflight, limits, request::Attributes};

const SCHEMA_HEADER: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
const LEVEL_HEADER: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

type Shared = Arc<Mutex<Dispatcher<oneshot::Sender<()>>>>;

/// The priority and fairness state of one server.
pub struct FlowControl {
    /// Whether the stored configuration has been read.
    pub is_configured: tokio::sync::watch::Sender<bool>,
    concurrency_limit: usize,
    configuration: ArcSwap<Configuration>,
    dispatcher: Shared,
    /// Hashes flows with a secret key, so that a client cannot choose a name that collides with another
    /// flow's queues.
    hasher: RandomState,
    metrics: Metrics,
}

/// The FlowSchema and the priority level of a request.
pub struct Classification(Arc<Route>);

impl Classification {
    /// Adds the UIDs of the FlowSchema and the priority level to the response headers.
    pub fn add_headers(&self, headers: &mut HeaderMap) {
        if let Some([schema, level]) = &self.0.uids {
            headers.insert(SCHEMA_HEADER, schema.clone());
            headers.insert(LEVEL_HEADER, level.clone());
        }
    }
}

impl FlowControl {
    /// Starts with the default configuration, which applies until [`follow`] loads the stored objects.
    pub fn new(concurrency_limit: usize, metrics: Metrics) -> Self {
        let dispatcher = Shared::default();
        let configuration = Configuration::new(&[], &[], concurrency_limit, &dispatcher, &metrics);
        let configuration = ArcSwap::from_pointee(configuration);
        Self {
            concurrency_limit,
            configuration,
            dispatcher,
            hasher: RandomState::new(),
            metrics,
            is_configured: tokio::sync::watch::Sender::new(false),
        }
    }

    fn configure(&self, schemas: &[Value], levels: &[Value]) {
        let new = Arc::new(Configuration::new(
            schemas,
            levels,
            self.concurrency_limit,
            &self.dispatcher,
            &self.metrics,
        ));
        self.configuration.swap(Arc::clone(&new)).forget_metrics(&new, &self.metrics);
        self.is_configured.send_replace(true);
    }

    /// Finds the first FlowSchema that matches.
    pub fn classify(&self, requester: &Identity, what: &Attributes) -> Classification {
        Classification(Arc::clone(self.configuration.load().route(&requester.caller, what)))
    }

    /// Acquires seats for a request, queuing if its level allows it. Logs, exec and proxy requests take no
    /// seats. Dropping the future removes the request from its queue.
    pub async fn enter(
        &self,
        registry: &Registry,
        Classification(route): &Classification,
        requester: &Identity,
        what: &Attributes,
        wait_max: Duration,
    ) -> Result<Option<Seats>, Status> {
        if what.is_long_running() && what.verb != "watch" {
            return Ok(None);
        }
        let mut seats = Seats {
            route: Arc::clone(route),
            is_read_only: what.is_read_only(),
            count: 1,
            ticket: None,
            is_queued: false,
            executes_since: None,
        };
        let Some(level) = route.level else { return Ok(Some(seats.execute(None))) };
        seats.count = seats::estimate(registry, what).min(route.seats_max);
        let is_system = inflight::is_trusted(requester) || requester.node().is_some();
        let request = Request {
            flow: self
                .hasher
                .hash_one((&route.schema_name, route.schema.distinguisher(&requester.caller, what))),
            seats: seats.count,
            queue_length_min: if is_system { limits::SYSTEM_QUEUE_LENGTH_MIN } else { 0 },
        };
        let mut turn = None;
        let arrival = self.dispatcher.lock().arrive(level, request, || {
            let (call, called) = oneshot::channel();
            turn = Some(called);
            call
        });
        let Arrival { ticket, dispatched } = arrival.map_err(|why| rejected(route, why, is_system))?;
        seats.ticket = Some((Arc::clone(&self.dispatcher), ticket));
        wake(dispatched);
        let Some(turn) = turn else { return Ok(Some(seats.execute(None))) };
        let arrived = Instant::now();
        seats.is_queued = true;
        route.series.queued.inc();
        match tokio::time::timeout(wait_max, turn).await {
            Ok(_) => Ok(Some(seats.execute(Some(arrived)))),
            Err(_) => {
                route.series.wait_before_rejection.observe(arrived.elapsed().as_secs_f64());
                Err(rejected(route, Rejection::TimeOut, is_system))
            }
        }
    }
}

fn rejected(route: &Route, why: Rejection, is_system: bool) -> Status {
    route.series.rejected(why);
    let mut status = inflight::too_many_requests_error();
    // A long delay would cost a node or a controller its Lease.
    if !is_system {
        let delay_s = route.retry_delay.lock().record_rejection(Instant::now());
        status.details.get_or_insert_default().retry_after_seconds = Some(delay_s);
    }
    status
}

/// Wakes dispatched requests. A request that was canceled meanwhile releases its seats on drop.
fn wake(dispatched: Vec<oneshot::Sender<()>>) {
    dispatched.into_iter().for_each(|call| _ = call.send(()));
}

/// A guard for a request's seats or queue slot, released on drop.
pub struct Seats {
    route: Arc<Route>,
    is_read_only: bool,
    count: usize,
    /// The request's handle in the dispatcher, or `None` if its priority level is exempt.
    ticket: Option<(Shared, Ticket)>,
    is_queued: bool,
    executes_since: Option<Instant>,
}

impl Seats {
    fn execute(mut self, queued_since: Option<Instant>) -> Self {
        let (now, series) = (Instant::now(), &self.route.series);
        if std::mem::take(&mut self.is_queued) {
            series.queued.dec();
        }
        series.record_start(
            self.count,
            self.is_read_only,
            queued_since.map(|since| now - since).unwrap_or_default(),
        );
        self.executes_since = Some(now);
        self
    }
}

impl Drop for Seats {
    fn drop(&mut self) {
        let took = self.executes_since.map(|since| since.elapsed());
        if let Some((dispatcher, ticket)) = self.ticket.take() {
            let dispatched = dispatcher.lock().leave(&ticket, took.unwrap_or_default());
            wake(dispatched);
        }
        match took {
            Some(took) => self.route.series.record_finished(self.count, self.is_read_only, took),
            None if self.is_queued => _ = self.route.series.queued.dec(),
            None => {}
        }
    }
}
