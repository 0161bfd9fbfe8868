//! The API server's transport layer: HTTPS REST and gRPC on one port, authentication, authorization,
//! discovery, tables, and tunnels to node agents. The registry processes each request once it is parsed and
//! authorized; this crate stores nothing.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! ```text
//! TCP ─ TLS ─ h1/h2 ─┐                 ┌─ rest ─┐           ┌─ registry::Registry
//!                    ├─ handler chain ─┤        ├─ execute ─┼─ aggregation, discovery
//! in-memory pipe ────┘                 └─ grpc ─┘           └─ connect ── node agents (logs, exec)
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
//! # Request lifecycle
//!
//! `server` accepts a connection and identifies its peer. In the handler chain, `request` parses the method
//! and path into canonical attributes, and `authn` authenticates the user. `execute` then runs every request
//! of either transport: `flow_control` assigns seats, `authz` authorizes the attributes, and the verb runs on
//! those same attributes. `rest` and `grpc` only decode and encode. The result is counted in metrics and, if
//! the policy requires, recorded by `audit`.
//!
//! # Invariants
//!
//! * Invariant C1: every write passes authentication, authorization and audit once, whether it arrives over
//!   the network or an in-memory channel.
//! * Invariant C2: a handler executes exactly the attributes that were authorized. `request::Attributes` is
//!   built once, and the URL is never parsed again. `execute` enforces both of these invariants.
//! * Invariant S8: every body, stream, queue and wait has a bound in `limits`.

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
mod execute;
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
mod revocable;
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
// Exported so that the representation tests can encode request bodies.
#[doc(hidden)]
pub use rest::cbor;
pub use server::{ApiService, Error, Handle, Server, Transport, frontend};
