//! Audit logging: one JSON object a line, as upstream's `audit.k8s.io/v1` has it.
//!
//! ```text
//!         filters --begin--> Entry --answered--> Event --line--> log      a file with a bound, see [`log`]
//!                              ^                            '--> webhook  batches for a service, see [`webhook`]
//!             handlers --Objects (only when the policy wants them)
//! ```
//!
//! [`policy`] decides what is recorded. Objects are recorded only at the levels `Request` and
//! `RequestResponse`, which no rule of ours has. Secret data is never recorded (invariant C9).
//!
//! Invariant C1: every write that was authenticated is recorded once for each stage, also one whose client left before the
//! answer, or which the end of the server cut off. A slow disk slows requests down before records are lost. No request waits for a
//! service: what that cannot keep up with is dropped. Whatever is lost is counted in `apiserver_audit_error_total`.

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
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use serde::{Deserialize, Serialize};

pub use id::{AUDIT_ID, id_of};
pub use objects::Objects;

use self::{
    event::{Event, ObjectRef, ResponseStatus, User},
    log::Log,
    policy::{Decision, Level, Policy, Stage},
    webhook::{Sending, Webhook},
};
use crate::{authn::Identity, authz, limits, metrics::Metrics, reply::Response, request::Attributes};

/// The code of a request that got no answer, because its client left. Proxies log the same.
const UNANSWERED: u16 = 499;

/// What is recorded, and where. Without a log and a webhook nothing is.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct Options {
    /// File with an audit policy. When not set, writes, reads of Secrets, exec and refused requests are logged.
    pub policy_file: Option<PathBuf>,
    /// The audit log file; none when empty. When not set, only a server with a data directory writes one, `audit/audit.log`.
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

/// Why auditing cannot begin.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The policy or the webhook's configuration cannot be used.
    #[error("{path}: {why}", path = path.display())]
    File {
        /// Which file.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// The log cannot be written.
    #[error("writing {path}", path = path.display())]
    Log {
        /// Where.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

/// Records requests.
#[derive(Default)]
pub struct Auditor {
    policy: Policy,
    log: Option<Log>,
    webhook: Option<Webhook>,
    events: Counter,
    strangers: Mutex<Strangers>,
    /// Refusals of strangers that were too many.
    unrecorded: Counter,
}

/// What a request says of itself, as it came: it is read only if it is recorded.
pub struct Origin {
    uri: http::Uri,
    user_agent: Option<HeaderValue>,
    /// The addresses that the client names: `X-Forwarded-For` and `X-Real-Ip`.
    named: [Option<HeaderValue>; 2],
    pub(crate) remote: Option<SocketAddr>,
    /// Until a record takes it. A call of gRPC may ask for many actions, and the others get IDs of their own.
    id: Mutex<Option<HeaderValue>>,
}

impl Origin {
    /// Reads it from an HTTP request.
    pub fn new(uri: &http::Uri, headers: &HeaderMap, remote: Option<SocketAddr>) -> Self {
        let named = ["x-forwarded-for", "x-real-ip"].map(|name| headers.get(name).cloned());
        let id = Mutex::new(headers.get(AUDIT_ID).cloned());
        Self { uri: uri.clone(), user_agent: headers.get(header::USER_AGENT).cloned(), named, remote, id }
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

    /// The addresses that the client names, as upstream orders them, and last the one that it really has.
    fn source_ips(&self) -> Vec<String> {
        let [forwarded, real] = self.named.each_ref().map(|value| {
            let text = value.as_ref().and_then(|value| value.to_str().ok()).unwrap_or_default();
            text.split(',').filter_map(|text| text.trim().parse::<IpAddr>().ok())
        });
        let mut all: Vec<_> = forwarded.take(limits::SOURCE_IPS_MAX).collect();
        let real = real.take(1).find(|real| !all.contains(real));
        all.extend(real);
        let remote = self.remote.map(|remote| remote.ip()).filter(|remote| all.last() != Some(remote));
        all.extend(remote);
        all.iter().map(ToString::to_string).collect()
    }
}

impl Auditor {
    /// Reads the policy and opens what records go to. The webhook's half is to be run.
    pub fn open(options: &Options, metrics: &Metrics) -> Result<(Self, Option<Sending>), Error> {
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
        let (events, unrecorded) = (metrics.audit_events.clone(), metrics.audit_lost("strangers"));
        let strangers = Mutex::default();
        Ok((Self { policy, log: log.transpose()?, webhook, events, strangers, unrecorded }, sending))
    }

    /// Waits until what was recorded is in the file and at the service, or the time is over.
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

    /// Flushes, and closes the log file.
    pub async fn close(&self) {
        self.flush().await;
        if let Some(log) = &self.log {
            log.close().await;
        }
    }

    /// Waits, while the disk is behind, before a request that is to be recorded begins.
    pub async fn make_room(&self, sender: &Identity, what: &Attributes) {
        let Some(log) = self.log.as_ref().filter(|log| log.is_behind()) else { return };
        if self.policy.decide(sender, what).level == Level::None {
            return;
        }
        let room = async {
            while log.is_behind() {
                tokio::time::sleep(limits::AUDIT_ROOM_POLL).await;
            }
        };
        _ = tokio::time::timeout(limits::AUDIT_ROOM_TIMEOUT, room).await;
    }

    /// Begins the record of a request. `acting` is whom the sender impersonates.
    pub fn begin<'a>(
        self: &'a Arc<Self>,
        sender: &'a Identity,
        acting: Option<&'a Identity>,
        what: &'a Attributes,
        origin: &'a Origin,
    ) -> Entry<'a> {
        let is_on = self.log.is_some() || self.webhook.is_some();
        let received = jiff::Timestamp::now();
        let mut decision = if is_on { self.policy.decide(sender, what) } else { Decision::default() };
        if decision.level > Level::None && !self.may_be_recorded(sender, received) {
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
            started: Instant::now(),
            id: OnceLock::new(),
            authorization: OnceLock::new(),
            outcome: None,
            is_secret: AtomicBool::new(what.is_secret()),
            is_over: false,
        };
        if entry.decision.records(Stage::RequestReceived) {
            self.emit(entry.event());
        }
        entry
    }

    /// Whether there is room for somebody, who may be a stranger.
    fn may_be_recorded(&self, who: &Identity, now: jiff::Timestamp) -> bool {
        let is_known = !who.is_anonymous() && !who.caller.user.is_empty();
        let may = is_known || self.strangers.lock().may_be_recorded(now.as_second());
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

/// Requests of those who did not say who they are, in the present second. Without a bound, anybody could push all other records
/// out of the log.
#[derive(Debug, Default)]
struct Strangers {
    second: i64,
    count: usize,
}

impl Strangers {
    fn may_be_recorded(&mut self, second: i64) -> bool {
        if self.second != second {
            *self = Self { second, count: 0 };
        }
        self.count += 1;
        self.count <= limits::AUDIT_STRANGERS_PER_S
    }
}

/// A request under way. Its last stage is recorded when it is dropped.
pub struct Entry<'a> {
    auditor: &'a Arc<Auditor>,
    sender: &'a Identity,
    acting: Option<&'a Identity>,
    what: &'a Attributes,
    origin: &'a Origin,
    decision: Decision,
    objects: Objects,
    received: jiff::Timestamp,
    started: Instant,
    /// Made with the first record.
    id: OnceLock<String>,
    authorization: OnceLock<authz::Decision>,
    outcome: Option<ResponseStatus>,
    /// Whether the request handles secret data.
    is_secret: AtomicBool,
    is_over: bool,
}

impl Entry<'_> {
    /// What handlers tell about objects.
    pub fn objects(&self) -> Objects {
        self.objects.clone()
    }

    /// The user as whom the request acts.
    pub fn user(&self) -> &Identity {
        self.acting.unwrap_or(self.sender)
    }

    /// What the request asks for.
    pub fn attributes(&self) -> &Attributes {
        self.what
    }

    /// Whether the authorizers have allowed the request.
    pub fn is_allowed(&self) -> bool {
        self.authorization.get().is_some_and(authz::Decision::is_allowed)
    }

    /// Notes what the authorizers have decided, and refuses the request unless they allow it.
    pub fn authorized(&self, decision: authz::Decision) -> Result<(), Status> {
        assert!(self.authorization.get().is_none(), "C1: a request is authorized once");
        self.authorization.get_or_init(|| decision).require(self.user(), self.what)
    }

    /// Records a read that is part of this request, under the same audit ID.
    pub async fn record_secret_read(&self, what: &Attributes, code: u16) {
        self.is_secret.store(true, Ordering::Relaxed);
        self.auditor.make_room(self.sender, what).await;
        let id = self.id.get_or_init(|| self.origin.take_id());
        *self.origin.id.lock() = HeaderValue::from_str(id).ok();
        self.auditor.begin(self.sender, self.acting, what, self.origin).answered(code, None);
    }

    /// Ends with the code of the answer, and the failure if it was one. Returns how long it took.
    pub fn answered(mut self, code: u16, failure: Option<&Status>) -> Duration {
        let mut outcome = failure.map_or_else(|| ResponseStatus::code(code), ResponseStatus::of);
        // The messages of parsers, patches and webhooks can quote the object.
        if self.is_secret.load(Ordering::Relaxed) && self.is_allowed() {
            outcome.message.clear();
        }
        self.outcome = Some(outcome);
        self.finish(code);
        self.started.elapsed()
    }

    /// The answer begins, and lasts: the record ends with its body, or with the conversation that it opens.
    pub fn lasts(self, mut response: Response) -> (Response, Duration) {
        let (open, took) = self.begins(response.status().as_u16());
        let Some(open) = open else { return (response, took) };
        if let Some(conversation) = response.extensions_mut().remove::<Conversation>() {
            *conversation.0.lock() = Some(open);
            return (response, took);
        }
        let response = response.map(|body| {
            body.map_frame(move |frame| {
                // It is dropped with the body.
                let _ = &open;
                frame
            })
            .boxed_unsync()
        });
        (response, took)
    }

    /// What was asked for begins with this code, and lasts until what is returned is dropped.
    pub fn begins(mut self, code: u16) -> (Option<Open>, Duration) {
        let took = self.started.elapsed();
        self.outcome = Some(ResponseStatus::code(code));
        if self.decision.level == Level::None {
            // A server behind this one may have refused it.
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
        (is_recorded.then(|| Open { auditor: Arc::clone(self.auditor), event: Some(event) }), took)
    }

    fn finish(&mut self, code: u16) {
        self.is_over = true;
        let is_refusal = matches!(code, 401 | 403);
        if self.decision.level == Level::None && self.decision.records_refusal && is_refusal {
            if !self.auditor.may_be_recorded(self.sender, self.received) {
                return;
            }
            self.decision.level = Level::Metadata;
        }
        let stage = if std::thread::panicking() { Stage::Panic } else { Stage::ResponseComplete };
        if self.decision.records(stage) {
            let mut event = self.event();
            event.stage = stage;
            self.auditor.emit(event);
        }
    }

    fn event(&self) -> Event {
        let at = |time: jiff::Timestamp| time.strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string();
        let id = self.id.get_or_init(|| self.origin.take_id()).clone();
        let mut event = Event::new(self.decision.level, id, at(self.received));
        event.uri = self.origin.uri();
        event.user_agent = self.origin.user_agent();
        event.source_ips = self.origin.source_ips();
        event.verb.clone_from(&self.what.verb);
        event.user = User::new(self.sender);
        event.impersonated_user = self.acting.map(User::new);
        event.object_ref = ObjectRef::new(self.what);
        event.response_status.clone_from(&self.outcome);
        event.stage_timestamp = at(jiff::Timestamp::now());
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
            true => (500, "the server had an unexpected failure"),
            false => (UNANSWERED, "the client left before the answer"),
        };
        self.outcome = Some(ResponseStatus::failure(code, why));
        self.finish(code);
    }
}

/// What goes on after the head of its answer, such as a shell: it is in the extensions of the answer, and with whoever carries it on. The record
/// ends when both have dropped it.
#[derive(Clone, Default)]
pub struct Conversation(Arc<Mutex<Option<Open>>>);

/// The record of something that lasts. It ends when this is dropped.
pub struct Open {
    auditor: Arc<Auditor>,
    event: Option<Event>,
}

impl Drop for Open {
    fn drop(&mut self) {
        if let Some(mut event) = self.event.take() {
            event.stage = Stage::ResponseComplete;
            event.stage_timestamp = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%S%.6fZ").to_string();
            self.auditor.emit(event);
        }
    }
}

#[cfg(test)]
mod tests;
