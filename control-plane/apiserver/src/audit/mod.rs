//! Audit logging in upstream's `audit.k8s.io/v1` format, one JSON object per line.
//!
//! ```text
//!         execute --begin--> Entry --complete--> Event --line--> log      a rotated file, see [`log`]
//!                              ^                            '--> webhook  sent in batches, see [`webhook`]
//!             handlers --Objects (only if the policy records them)
//! ```
//!
//! [`policy`] decides what is recorded. Objects are recorded only at the `Request` and `RequestResponse`
//! levels, which the default policy does not use. Secret data is never recorded (invariant C9).
//!
//! Invariant C1: every authenticated write is recorded once per stage, even if the client disconnects before
//! the response or shutdown interrupts the request. A slow disk delays requests before any events are lost.
//! Requests never wait for the webhook: events that it cannot keep up with are dropped. Lost events are
//! counted in `apiserver_audit_error_total`.

pub mod event;
mod id;
pub mod log;
mod objects;
pub mod policy;
pub mod secret_reads;
pub mod webhook;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use api::Status;
use http::{HeaderMap, HeaderValue, header};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use serde::{Deserialize, Serialize};

pub use id::{AUDIT_ID, id_of};
pub use objects::Objects;

use self::{
    event::{AuthenticationMetadata, Event, ObjectRef, ResponseStatus, User},
    log::Log,
    policy::{Decision, Level, Policy, Stage},
    webhook::{BatchSender, Webhook},
};
use crate::{
    authn::{Identity, token::usage::Annotations},
    authz::{self, impersonate::Mode},
    limits,
    metrics::Metrics,
    request::Attributes,
};

/// The status code recorded when the client disconnects before the response. Proxies log the same code.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// Upstream's annotation for the duration of a slow request.
const TOTAL_LATENCY: &str = "apiserver.latency.k8s.io/total";
/// Upstream's annotation for the part of that duration that authorized impersonation.
const IMPERSONATION_LATENCY: &str = "apiserver.latency.k8s.io/impersonation";

/// Audit configuration. Auditing is disabled unless a log or a webhook is configured.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct Options {
    /// Audit policy file. When not set, writes, reads of Secrets, exec and denied requests are logged.
    pub policy_file: Option<PathBuf>,
    /// Path of the audit log file. An empty path disables the log. If unset, a server with a data directory
    /// writes `audit/audit.log` there, and other servers write no log.
    pub log_path: Option<PathBuf>,
    /// Size in megabytes at which the log is rotated.
    pub log_size_mb_max: u64,
    /// Number of rotated logs to keep; 0 keeps all.
    pub log_backups_max: usize,
    /// Days to keep rotated logs; 0 keeps them forever.
    pub log_age_days_max: u64,
    /// Kubeconfig of an audit webhook.
    pub webhook_config_file: Option<PathBuf>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            policy_file: None,
            log_path: None,
            log_size_mb_max: 100,
            log_backups_max: 10,
            log_age_days_max: 30,
            webhook_config_file: None,
        }
    }
}

/// An error initializing audit logging.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The policy or webhook configuration file is unreadable or invalid.
    #[error("{path}: {why}", path = path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// A description of the problem.
        why: String,
    },
    /// The log cannot be written.
    #[error("writing {path}", path = path.display())]
    Log {
        /// The path of the log file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

/// Applies the audit policy to requests and sends events to the log and the webhook.
#[derive(Default)]
pub struct Auditor {
    policy: Policy,
    log: Option<Log>,
    webhook: Option<Webhook>,
    events: Counter,
    anonymous_limit: Mutex<AnonymousRateLimit>,
    /// Counts events for unauthenticated requests that were dropped by the rate limit.
    unrecorded: Counter,
}

/// Raw request metadata, parsed only if the request is audited.
pub struct Origin {
    uri: http::Uri,
    user_agent: Option<HeaderValue>,
    /// The client-supplied `X-Forwarded-For` and `X-Real-Ip` headers.
    named: [Option<HeaderValue>; 2],
    pub(crate) remote: Option<SocketAddr>,
    /// The request's audit ID, which is used for its first audit entry. If a gRPC call performs several
    /// actions, the entries for the later actions get new IDs.
    id: Mutex<Option<HeaderValue>>,
    /// When the request arrived. Like the ID, it is used only for the first audit entry.
    arrival: Mutex<Option<jiff::Timestamp>>,
    /// The annotations from authentication.
    pub(crate) annotations: Annotations,
    /// How long it took to authorize impersonation.
    pub(crate) impersonation_latency: OnceLock<Duration>,
}

impl Origin {
    /// Captures the metadata of an HTTP request.
    pub fn new(uri: &http::Uri, headers: &HeaderMap, remote: Option<SocketAddr>) -> Self {
        let named = ["x-forwarded-for", "x-real-ip"].map(|name| headers.get(name).cloned());
        let id = Mutex::new(headers.get(AUDIT_ID).cloned());
        let user_agent = headers.get(header::USER_AGENT).cloned();
        let arrival = Mutex::new(Some(jiff::Timestamp::now()));
        Self {
            uri: uri.clone(),
            user_agent,
            named,
            remote,
            id,
            arrival,
            annotations: Annotations::default(),
            impersonation_latency: OnceLock::new(),
        }
    }

    fn take_id(&self) -> String {
        let id = self.id.lock().take();
        id.as_ref().and_then(|id| id.to_str().ok()).map_or_else(id::new_id, str::to_owned)
    }

    fn uri(&self) -> String {
        self.uri.path_and_query().map_or("/", |path| path.as_str()).to_owned()
    }

    fn user_agent(&self) -> String {
        let Some(value) = &self.user_agent else { return String::new() };
        let mut text = String::from_utf8_lossy(value.as_bytes()).into_owned();
        if text.len() > limits::USER_AGENT_BYTES_MAX {
            text.truncate(text.floor_char_boundary(limits::USER_AGENT_BYTES_MAX));
            text.push_str("...TRUNCATED");
        }
        text
    }

    /// Returns the client-supplied addresses in upstream's order, followed by the actual peer address.
    fn source_ips(&self) -> Vec<String> {
        let [forwarded, real] = self.named.each_ref().map(|value| {
            let text = value.as_ref().and_then(|value| value.to_str().ok()).unwrap_or_default();
            text.split(',').filter_map(|text| text.trim().parse::<IpAddr>().ok())
        });
        let mut all: Vec<_> = forwarded.take(limits::SOURCE_IPS_MAX).collect();
        let real = real.take(1).find(|real| !all.contains(real));
        all.extend(real);
        let remote =
            self.remote.map(|remote| remote.ip().to_canonical()).filter(|remote| all.last() != Some(remote));
        all.extend(remote);
        all.iter().map(ToString::to_string).collect()
    }
}

impl Auditor {
    /// Loads the policy and opens the backends. The caller must run the returned webhook sender, if any.
    pub fn open(options: &Options, metrics: &Metrics) -> Result<(Self, Option<BatchSender>), Error> {
        let policy = match &options.policy_file {
            None => Policy::default(),
            Some(path) => {
                let wrong = |why| Error::File { path: path.clone(), why };
                let text = std::fs::read_to_string(path).map_err(|why| wrong(why.to_string()))?;
                Policy::parse(&text).map_err(wrong)?
            }
        };
        let log = options.log_path.as_ref().filter(|path| !path.as_os_str().is_empty()).map(|path| {
            let opened = Log::open(path, options, metrics.audit_lost("log"));
            opened.map_err(|source| Error::Log { path: path.clone(), source })
        });
        let webhook = options.webhook_config_file.as_ref().map(|path| {
            let opened = Webhook::open(path, metrics.audit_lost("webhook"));
            opened.map_err(|why| Error::File { path: path.clone(), why })
        });
        let (webhook, sending) = webhook.transpose()?.unzip();
        let (events, unrecorded) = (metrics.audit_events.clone(), metrics.audit_lost("unauthenticated"));
        let anonymous_limit = Mutex::default();
        Ok((Self { policy, log: log.transpose()?, webhook, events, anonymous_limit, unrecorded }, sending))
    }

    /// Waits, with a timeout, until all events are written to the log and sent to the webhook.
    pub async fn flush(&self) {
        let log = async {
            if let Some(log) = &self.log {
                log.flush().await;
            }
        };
        let webhook = async {
            if let Some(webhook) = &self.webhook {
                webhook.flush().await;
            }
        };
        tokio::join!(log, webhook);
    }

    /// Flushes pending events and closes the log file.
    pub async fn close(&self) {
        self.flush().await;
        if let Some(log) = &self.log {
            log.close().await;
        }
    }

    /// Applies backpressure: delays an audited request while the log writer is behind.
    pub async fn wait_for_capacity(&self, sender: &Identity, what: &Attributes) {
        let Some(log) = self.log.as_ref().filter(|log| log.is_behind()) else { return };
        if self.policy.decide(sender, what).level == Level::None {
            return;
        }
        let room = async {
            while log.is_behind() {
                tokio::time::sleep(limits::AUDIT_BACKPRESSURE_POLL).await;
            }
        };
        _ = tokio::time::timeout(limits::AUDIT_BACKPRESSURE_TIMEOUT, room).await;
    }

    /// Starts the audit entry of a request. `acting` is the impersonated user, if any, and the mode that
    /// allows the impersonation.
    pub fn begin<'a>(
        self: &'a Arc<Self>,
        sender: &'a Identity,
        acting: Option<(&'a Identity, Mode)>,
        what: &'a Attributes,
        origin: &'a Origin,
    ) -> Entry<'a> {
        let is_on = self.log.is_some() || self.webhook.is_some();
        let now = jiff::Timestamp::now();
        let received = origin.arrival.lock().take().unwrap_or(now);
        let mut decision = if is_on { self.policy.decide(sender, what) } else { Decision::default() };
        if decision.level > Level::None && !self.may_be_recorded(sender, now) {
            decision = Decision::default();
        }
        let objects = Objects::new(decision.level);
        let entry = Entry {
            auditor: self,
            sender,
            acting,
            what,
            origin,
            decision,
            objects,
            received,
            waited: Duration::try_from(now.duration_since(received)).unwrap_or_default(),
            started: Instant::now(),
            id: OnceLock::new(),
            authorization: OnceLock::new(),
            outcome: None,
            is_secret: AtomicBool::new(what.is_secret()),
            is_over: false,
        };
        if entry.decision.records(Stage::RequestReceived) && !entry.has_failed_authentication() {
            let mut event = entry.event();
            // This stage precedes impersonation.
            (event.impersonated_user, event.authentication_metadata) = (None, None);
            event.stage_timestamp = timestamp(received);
            self.emit(event);
        }
        entry
    }

    /// Whether an event may be recorded for this user. Events for unauthenticated users are rate limited.
    fn may_be_recorded(&self, requester: &Identity, now: jiff::Timestamp) -> bool {
        let is_known = !requester.is_anonymous() && !requester.caller.user.is_empty();
        let may = is_known || self.anonymous_limit.lock().may_be_recorded(now.as_second());
        if !may {
            self.unrecorded.inc();
        }
        may
    }

    fn emit(&self, event: Event) {
        self.events.inc();
        event.trace();
        let line = event.line();
        if let Some(webhook) = &self.webhook {
            webhook.send(line.clone());
        }
        if let Some(log) = &self.log {
            log.write(line);
        }
    }
}

/// Counts unauthenticated requests in the current second. Without a limit, any client could flood the log and
/// rotate all other events out.
#[derive(Debug, Default)]
struct AnonymousRateLimit {
    second: i64,
    count: usize,
}

impl AnonymousRateLimit {
    fn may_be_recorded(&mut self, second: i64) -> bool {
        if self.second != second {
            *self = Self { second, count: 0 };
        }
        self.count += 1;
        self.count <= limits::AUDIT_ANONYMOUS_PER_S
    }
}

/// The audit state of an in-flight request. Dropping the entry records the final stage if it has not been
/// recorded yet.
pub struct Entry<'a> {
    auditor: &'a Arc<Auditor>,
    sender: &'a Identity,
    acting: Option<(&'a Identity, Mode)>,
    what: &'a Attributes,
    origin: &'a Origin,
    decision: Decision,
    objects: Objects,
    received: jiff::Timestamp,
    /// The time between `received` and `started`, which includes authentication.
    waited: Duration,
    started: Instant,
    /// The audit ID, assigned when the first event is built.
    id: OnceLock<String>,
    authorization: OnceLock<authz::Decision>,
    outcome: Option<ResponseStatus>,
    /// Whether the request handles secret data.
    is_secret: AtomicBool,
    is_over: bool,
}

impl Entry<'_> {
    /// Returns the handle through which handlers record request and response objects.
    pub fn objects(&self) -> Objects {
        self.objects.clone()
    }

    fn has_failed_authentication(&self) -> bool {
        self.sender.caller.user.is_empty()
    }

    /// Whether the authorizers have allowed the request.
    fn is_allowed(&self) -> bool {
        self.authorization.get().is_some_and(authz::Decision::is_allowed)
    }

    /// Records the authorization decision, and returns an error unless it allows the request.
    pub fn record_decision(&self, decision: authz::Decision) -> Result<(), Status> {
        assert!(self.authorization.get().is_none(), "C1: a request is authorized once");
        self.authorization
            .get_or_init(|| decision)
            .require(self.acting.map_or(self.sender, |(user, _)| user), self.what)
    }

    /// Audits a read of secret data made while serving this request, using the same audit ID.
    pub async fn record_secret_read(&self, what: &Attributes, code: u16) {
        self.is_secret.store(true, Ordering::Relaxed);
        self.auditor.wait_for_capacity(self.sender, what).await;
        let id = self.id.get_or_init(|| self.origin.take_id());
        *self.origin.id.lock() = HeaderValue::from_str(id).ok();
        self.auditor.begin(self.sender, self.acting, what, self.origin).complete(code, None);
    }

    /// Completes the entry with the response code and error, if any. Returns the request duration.
    pub fn complete(mut self, code: u16, failure: Option<&Status>) -> Duration {
        let mut outcome = failure.map_or_else(|| ResponseStatus::code(code), ResponseStatus::of);
        // For secret data, omit the error message from the audit event, because errors from parsers, patches
        // and webhooks can quote the object.
        if self.is_secret.load(Ordering::Relaxed) && self.is_allowed() {
            outcome.message.clear();
            outcome.details.iter_mut().for_each(|details| details.causes.clear());
        } else if let Some(failure) = failure.filter(|_| self.objects.records_response()) {
            self.objects.record_response_value(serde_json::json!(failure));
        }
        self.outcome = Some(outcome);
        self.finish(code);
        self.started.elapsed()
    }

    /// Records the code of a short response that has yet to be sent. The entry completes when the returned
    /// guard is dropped.
    pub fn complete_later(mut self, code: u16) -> (Option<CompletionGuard>, Duration) {
        if self.decision.level == Level::None || !self.decision.records(Stage::ResponseComplete) {
            return (None, self.complete(code, None));
        }
        (self.outcome, self.is_over) = (Some(ResponseStatus::code(code)), true);
        let (auditor, event, timing) = (Arc::clone(self.auditor), Some(self.event()), Some(self.timing()));
        (Some(CompletionGuard { auditor, event, timing }), self.started.elapsed())
    }

    /// Records the start of a long-running response with this code. The entry completes when the returned
    /// guard is dropped.
    pub fn response_started(mut self, code: u16) -> (Option<CompletionGuard>, Duration) {
        let took = self.started.elapsed();
        self.outcome = Some(ResponseStatus::code(code));
        if self.decision.level == Level::None {
            // Finish the entry even at audit level `None`. The policy may still record denied requests, and a
            // proxied backend may have denied this request.
            self.finish(code);
            return (None, took);
        }
        self.is_over = true;
        let mut event = self.event();
        event.stage = Stage::ResponseStarted;
        if self.decision.records(Stage::ResponseStarted) {
            self.auditor.emit(event.clone());
        }
        let is_recorded = self.decision.records(Stage::ResponseComplete);
        (
            is_recorded.then(|| CompletionGuard {
                auditor: Arc::clone(self.auditor),
                event: Some(event),
                timing: None,
            }),
            took,
        )
    }

    fn finish(&mut self, code: u16) {
        self.is_over = true;
        let is_refusal = matches!(code, 401 | 403);
        if self.decision.level == Level::None && self.decision.records_refusal && is_refusal {
            if !self.auditor.may_be_recorded(self.sender, jiff::Timestamp::now()) {
                return;
            }
            self.decision.level = Level::Metadata;
        }
        // Upstream's stages: detection rules for exec match `ResponseStarted`, even if the request is denied.
        let stages: &[Stage] = if std::thread::panicking() {
            &[Stage::Panic]
        } else if self.has_failed_authentication() {
            &[Stage::ResponseStarted]
        } else if self.what.is_long_running() {
            &[Stage::ResponseStarted, Stage::ResponseComplete]
        } else {
            &[Stage::ResponseComplete]
        };
        for &stage in stages.iter().filter(|stage| self.decision.records(**stage)) {
            let mut event = self.event();
            event.stage = stage;
            if stage == Stage::ResponseComplete {
                self.timing().annotate(&mut event);
            }
            self.auditor.emit(event);
        }
    }

    fn timing(&self) -> Timing {
        let impersonation = self.origin.impersonation_latency.get().copied();
        Timing { waited: self.waited, started: self.started, impersonation }
    }

    fn event(&self) -> Event {
        let id = self.id.get_or_init(|| self.origin.take_id()).clone();
        let mut event = Event::new(self.decision.level, id, timestamp(self.received));
        event.uri = self.origin.uri();
        event.user_agent = self.origin.user_agent();
        event.source_ips = self.origin.source_ips();
        event.verb.clone_from(&self.what.verb);
        event.user = User::new(self.sender);
        event.impersonated_user = self.acting.map(|(user, _)| User::new(user));
        let constraint = self.acting.and_then(|(_, mode)| mode.constraint());
        event.authentication_metadata =
            constraint.map(|impersonation_constraint| AuthenticationMetadata { impersonation_constraint });
        event.object_ref = ObjectRef::new(self.what);
        event.response_status.clone_from(&self.outcome);
        event.stage_timestamp = timestamp(jiff::Timestamp::now());
        event
            .annotations
            .extend(self.origin.annotations.all().into_iter().map(|(key, value)| (key.to_owned(), value)));
        self.objects.complete(&mut event, self.decision.omit_managed_fields);
        if let Some(decision) = self.authorization.get() {
            event.annotate_authorization(decision);
        }
        event
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        if self.is_over {
            return;
        }
        let (code, why) = match std::thread::panicking() {
            true => (500, "the server failed unexpectedly"),
            false => (CLIENT_CLOSED_REQUEST, "the client disconnected before the response"),
        };
        self.outcome = Some(ResponseStatus::failure(code, why));
        self.finish(code);
    }
}

/// The inputs of the latency annotations. See the fields of [`Entry`] and [`Origin`].
struct Timing {
    waited: Duration,
    started: Instant,
    impersonation: Option<Duration>,
}

impl Timing {
    /// Adds the latency annotations if the request was slow.
    fn annotate(&self, event: &mut Event) {
        let took = self.waited + self.started.elapsed();
        if took > limits::AUDIT_SLOW_REQUEST {
            for (key, latency) in [(TOTAL_LATENCY, Some(took)), (IMPERSONATION_LATENCY, self.impersonation)] {
                event
                    .annotations
                    .extend(latency.map(|latency| (key.to_owned(), go_duration::format(latency))));
            }
        }
    }
}

/// A guard for a response that is being sent. Dropping it records the `ResponseComplete` stage.
pub struct CompletionGuard {
    auditor: Arc<Auditor>,
    event: Option<Event>,
    /// `None` for a long-running request.
    timing: Option<Timing>,
}

impl Drop for CompletionGuard {
    fn drop(&mut self) {
        if let Some(mut event) = self.event.take() {
            event.stage = Stage::ResponseComplete;
            event.stage_timestamp = timestamp(jiff::Timestamp::now());
            if let Some(timing) = &self.timing {
                timing.annotate(&mut event);
            }
            self.auditor.emit(event);
        }
    }
}

fn timestamp(time: jiff::Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string()
}

#[cfg(test)]
mod tests;
