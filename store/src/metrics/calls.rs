//! Per-method metrics for client gRPC calls: count, size, duration and status code. They match those of the
//! Go library that etcd uses, such as `grpc_server_handled_total`.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost_reflect::DescriptorPool;
use raft::metrics::Histogram;
use tonic::Code;

use super::Counter;

/// The number of gRPC status codes (0 to 16).
pub const CODES: usize = 17;

/// The metrics of one gRPC method.
#[derive(Debug)]
pub struct Method {
    /// Package and name of the service.
    pub service: String,
    /// The method name.
    pub name: String,
    /// The streaming type, such as `unary` or `bidi_stream`.
    pub kind: &'static str,
    /// Calls started.
    pub started: Counter,
    /// Calls completed, by status code.
    pub handled: [Counter; CODES],
    /// Call duration.
    pub handling: Histogram,
    /// Messages from clients.
    pub received: Counter,
    /// Messages to clients.
    pub sent: Counter,
}

impl Method {
    /// Whether the method has a single request and a single response.
    pub fn is_unary(&self) -> bool {
        self.kind == "unary"
    }

    /// Whether the client sends exactly one message.
    pub fn takes_one_message(&self) -> bool {
        matches!(self.kind, "unary" | "server_stream")
    }

    /// Records a completed call and its duration.
    pub fn ended(&self, code: Code, took: Duration) {
        self.handled[i32::from(code).unsigned_abs() as usize % CODES].inc();
        self.handling.observe(took);
    }

    /// Returns the number of calls in progress.
    pub fn open(&self) -> u64 {
        let ended = self.handled.iter().map(Counter::get).sum();
        self.started.get().saturating_sub(ended)
    }
}

/// The metrics of all methods, keyed by request path.
#[derive(Debug, Default)]
pub struct Calls {
    methods: HashMap<String, Arc<Method>>,
    /// Message bytes received from clients.
    pub received_bytes: Counter,
    /// Message bytes sent to clients.
    pub sent_bytes: Counter,
    /// Successful `/health` requests.
    pub healthy: Counter,
    /// Failed `/health` requests.
    pub unhealthy: Counter,
    /// The results of `/livez` and `/readyz`, by endpoint and check.
    pub checks: Mutex<BTreeMap<(&'static str, &'static str), CheckResults>>,
}

/// The results of one health check.
#[derive(Clone, Copy, Debug, Default)]
pub struct CheckResults {
    /// Whether the latest run succeeded.
    pub is_passing: bool,
    /// Successful runs.
    pub successes: u64,
    /// Failed runs.
    pub errors: u64,
}

impl CheckResults {
    /// Records a run.
    pub fn record(&mut self, passed: bool) {
        self.is_passing = passed;
        self.successes += u64::from(passed);
        self.errors += u64::from(!passed);
    }
}

impl Calls {
    /// Creates counters for all methods in the descriptor pool.
    pub fn new(pool: &DescriptorPool) -> Self {
        let methods = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>());
        let methods = methods.map(|method| {
            let service = method.parent_service().full_name().to_owned();
            let kind = match (method.is_client_streaming(), method.is_server_streaming()) {
                (false, false) => "unary",
                (true, false) => "client_stream",
                (false, true) => "server_stream",
                (true, true) => "bidi_stream",
            };
            let path = format!("/{service}/{}", method.name());
            let counted = Method {
                service,
                name: method.name().to_owned(),
                kind,
                started: Counter::default(),
                handled: Default::default(),
                handling: Histogram::new(Duration::from_millis(1)),
                received: Counter::default(),
                sent: Counter::default(),
            };
            (path, Arc::new(counted))
        });
        Self { methods: methods.collect(), ..Self::default() }
    }

    /// Looks up a method by request path.
    pub fn method(&self, path: &str) -> Option<&Arc<Method>> {
        self.methods.get(path)
    }

    /// Returns all methods, sorted by service and name.
    pub fn methods(&self) -> Vec<&Arc<Method>> {
        let mut methods: Vec<_> = self.methods.values().collect();
        methods.sort_by(|one, other| (&one.service, &one.name).cmp(&(&other.service, &other.name)));
        methods
    }
}
