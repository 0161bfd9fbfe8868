//! Transport of the API: HTTPS REST and gRPC on one port, identity, authorization, discovery, tables and the
//! tunnels to the node agents. What an object goes through once a request is understood and allowed is the
//! registry's affair; nothing here stores anything.
//!
//! ```text
//! TCP ─ TLS ─ h1/h2 ─┐                       ┌─ rest ──────┐
//!                    ├─ handler chain ───────┼─ discovery  ├─ registry::Registry
//! in-memory pipe ────┘                       ├─ grpc ──────┘
//!                                            └─ connect ──── node agents (logs, exec, port-forward)
//! ```
//!
//! ```no_run
//! use kontiki_apiserver::{Options, Pem, Server};
//!
//! # async fn serve(registry: registry::Registry) -> Result<(), kontiki_apiserver::Error> {
//! let mut options = Options::default();
//! options.certificate = Pem::Path("server.crt".into());
//! options.key = Pem::Path("server.key".into());
//! options.client_ca = Pem::Path("ca.crt".into());
//! let shutdown = tokio_util::sync::CancellationToken::new();
//! Server::bind(options, registry).await?.run(shutdown).await
//! # }
//! ```
//!
//! # A request
//!
//! `server` accepts a connection and learns what it says about its peer. Its handler chain does for every request what
//! must be done exactly once: `authn` finds the identity, `request` reads method and path into one canonical
//! value, `flow_control` gives it seats, `authz` decides about that value, the answer is counted and, if
//! the policy says so, recorded by `audit`. Then `rest`, `grpc`, `connect` or `discovery` execute the same
//! value that was authorized. `presentation` gives the answer its last touch.
//!
//! # Invariants
//!
//! * C1: every write passes authentication, authorization and audit once, whoever sends it: network, or an
//!   in-memory channel of the same process.
//! * C2: what is authorized is what is executed: `request::Attributes` is made once and never read again from
//!   the URL. `filters` asserts both before a handler runs.
//! * S8: every body, stream, queue and wait has a bound in `limits`.

#![allow(
    clippy::result_large_err,
    reason = "a Status is built once per refused request and moved, never copied"
)]

mod aggregation;
mod audit;
mod authn;
mod authz;
mod connect;
mod context;
mod credentials;
mod deadline;
mod dialer;
mod discovery;
pub mod endpoint;
mod filters;
mod flow_control;
mod grpc;
mod http_proxy;
mod inflight;
pub mod key_service;
mod lifecycle;
mod limits;
pub mod membership;
mod metrics;
mod options;
mod past;
pub mod pki;
mod presentation;
mod query;
mod readiness;
mod reconcile;
mod reply;
mod report;
mod request;
mod resource_metrics;
mod rest;
mod served;
mod server;
mod tables;
mod token_request;
mod traces;
mod type_checking;
mod watch_pacing;
mod webhook;
mod websocket;

pub use audit::{Error as AuditError, Options as AuditOptions};
pub use authn::{custom::Authenticator, delegated::Options as DelegatedAuthenticationOptions};
pub use discovery::KUBERNETES_VERSION;
pub use http_proxy::HttpProxy;
pub use options::{ClientCertificate, Options, Pem, PemError, StaticToken};
pub use report::Report;
// The tests of representations encode their bodies with it.
#[doc(hidden)]
pub use rest::cbor;
pub use server::{ApiService, Error, Handle, Server, Transport, frontend};
