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
//! # A request
//!
//! [`server`] accepts a connection and learns what it says about its peer. Its handler chain does for every request what
//! must be done exactly once: [`authn`] finds the identity, [`request`] reads method and path into one canonical
//! value, [`flow_control`] gives it seats, [`authz`] decides about that value, the answer is counted and, if
//! the policy says so, recorded by [`audit`]. Then [`rest`], [`grpc`], [`connect`] or [`discovery`] execute the same
//! value that was authorized. [`presentation`] gives the answer its last touch.
//!
//! # Invariants
//!
//! * C1: every write passes authentication, authorization and audit once, whoever sends it: network, or an
//!   in-memory channel of the same process.
//! * C2: what is authorized is what is executed: [`request::Attributes`] is made once and never read again from
//!   the URL.
//! * S8: every body, stream, queue and wait has a bound in [`limits`].

#![allow(
    clippy::result_large_err,
    reason = "a Status is built once per refused request and moved, never copied"
)]

pub mod aggregation;
pub mod audit;
pub mod authn;
pub mod authz;
pub mod connect;
mod context;
mod deadline;
pub mod discovery;
mod filters;
pub mod flow_control;
pub mod grpc;
pub mod inflight;
pub mod key_service;
mod lifecycle;
pub mod limits;
pub mod membership;
pub mod metrics;
pub mod options;
pub mod pki;
pub mod presentation;
pub mod query;
mod readiness;
mod reconcile;
pub mod reply;
mod report;
pub mod request;
pub mod resource_metrics;
pub mod rest;
pub mod served;
pub mod server;
pub mod tables;
mod type_checking;
mod watch_pacing;
pub mod webhook;
pub mod websocket;

pub use authn::Identity;
pub use options::{ClientCertificate, Options, Pem, StaticToken};
pub use report::Report;
pub use server::{Error, Handle, Server, Transport};
