//! Counts the gRPC calls of clients, by method: how many, how large, how long, and with which code they ended. The
//! metrics are those of the library that Go programs like etcd use (`grpc_server_handled_total` and others).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use prost_reflect::DescriptorPool;
use raft::metrics::Histogram;
use tonic::Code;

use super::Counter;

/// Codes of gRPC: 0 to 16.
pub const CODES: usize = 17;

/// What is counted of a method.
#[derive(Debug)]
pub struct Method {
    /// Package and name of the service.
    pub service: String,
    /// Its own name.
    pub name: String,
    /// Whether client and server stream, in the words of that library.
    pub kind: &'static str,
    /// Calls that began.
    pub started: Counter,
    /// Calls that ended, by code.
    pub handled: [Counter; CODES],
    /// From the beginning of a call to its end.
    pub handling: Histogram,
    /// Messages from clients.
    pub received: Counter,
    /// Messages to clients.
    pub sent: Counter,
}

impl Method {
    /// Whether there is one request and one answer.
    pub fn is_unary(&self) -> bool {
        self.kind == "unary"
    }

    /// Whether a client sends one message and no more.
    pub fn takes_one_message(&self) -> bool {
        matches!(self.kind, "unary" | "server_stream")
    }

    /// Counts a call that has ended, and how long it took.
    pub fn ended(&self, code: Code, took: Duration) {
        self.handled[i32::from(code).unsigned_abs() as usize % CODES].one();
        self.handling.observe(took);
    }

    /// Calls that have not ended.
    pub fn open(&self) -> u64 {
        let ended = self.handled.iter().map(Counter::get).sum();
        self.started.get().saturating_sub(ended)
    }
}

/// All methods, by path.
#[derive(Debug, Default)]
pub struct Calls {
    methods: HashMap<String, Arc<Method>>,
    /// Bytes of messages from clients.
    pub received_bytes: Counter,
    /// Bytes of messages to clients.
    pub sent_bytes: Counter,
    /// Requests of `/health` that were answered with 200.
    pub healthy: Counter,
    /// Requests of `/health` that were answered with an error.
    pub unhealthy: Counter,
}

impl Calls {
    /// Counters for all methods that the protocol has.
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

    /// The method of a path.
    pub fn method(&self, path: &str) -> Option<&Arc<Method>> {
        self.methods.get(path)
    }

    /// All methods in order.
    pub fn methods(&self) -> Vec<&Arc<Method>> {
        let mut methods: Vec<_> = self.methods.values().collect();
        methods.sort_by(|one, other| (&one.service, &one.name).cmp(&(&other.service, &other.name)));
        methods
    }
}
