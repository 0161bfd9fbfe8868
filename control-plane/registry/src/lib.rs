//! The API server's single write path, independent of HTTP.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! Transports (REST, gRPC) parse, authenticate and authorize a request, and then call a verb of [`Registry`].
//! All object processing is implemented here, once for all kinds and callers. Each kind adds a row to the
//! [`Catalog`] and, for kind-specific behavior, a strategy.
//!
//! ```text
//!  transport --> verbs --> decode, default --> admission::mutate --> ownership, validation, claims
//!                  |                                                     |
//!                  |                      admission::validate --> Admitted --> storage::commit --txn--> Kv
//!                  |                                                                                  |
//!                  '-- get, list, watch <-- snapshots and watchers <-- cache <-- feed <--one watch----'
//! ```
//!
//! # The life of a write
//!
//! The current object is read from the watch cache, modified, defaulted, admitted, validated and encoded
//! once. It is committed in a transaction that checks its revision and any other preconditions, such as that
//! an address is free or that the writer is still the leader. On a conflict, the transaction returns the
//! stored object and the write is retried against it. An error based on cached state is confirmed against
//! fresh state before it is returned. The store may delay Lease renewals and the Events of nodes, so that they
//! share a commit.
//!
//! # The life of a read
//!
//! A single store watch feeds the caches of all resources, so each cache knows the revision up to which it is
//! complete. A consistent read gets the store's revision, waits for the cache to reach it, and takes a
//! snapshot without copying or decoding. All pages of a list come from one snapshot.
//!
//! # Invariants
//!
//! - Invariant C1: storage accepts only `Admitted` objects, and only `admission` creates them.
//! - Invariant C3: during decoding, the schema check either keeps an unknown field or reports it.
//! - Invariant C4: a fenced write carries the revision of the Lease that was checked.
//! - Invariant C5: list fields whose processing cost is the product of their lengths have size limits, and
//!   heavy requests do not block the async worker threads; see [`offload`].
//! - Invariant C7: a registry that cannot confirm that it is current closes its watches and reports itself
//!   stale; see [`Readiness`].
//! - Invariant C9: no read returns a purged value, and no list or watch in a namespace returns objects of an
//!   earlier namespace of that name.
//! - Invariant S3: a cache applies changes and registers watchers under one lock. A watcher whose queue
//!   overflows is disconnected, and its client resumes from the last resource version.
//! - Invariant S4: a read without a resource version, or a list or watch with resource version `"0"`,
//!   reflects every write that was acknowledged before the request.
//! - Invariant S8: resource use is bounded by the constants in [`limits`].
//!
//! Configured resources are encrypted at rest; see [`encryption`]. Every write records its author, and
//! historical state can be read; see [`past`].
//!
//! # Out of scope
//!
//! The transport layer handles authentication, authorization, auditing, HTTP, discovery and table output.
//! Controllers manage endpoints, tokens and namespace cleanup.

pub mod admission;
mod audit;
pub mod bootstrap;
mod catalog;
mod clock;
mod conditions;
mod contract;
mod custom;
mod delta;
pub mod flow_control;
mod idle_leases;
mod json;
pub mod limits;
pub mod offload;
mod options;
pub mod outbound;
pub mod past;
mod past_state;
mod policy;
pub mod references;
mod registry;
mod storage;
mod strategy;
mod tree;
mod verbs;

pub use admission::pod_security;
pub use audit::AuditAnnotations;
#[doc(hidden)]
pub use catalog::autoscaler::autoscaler_in_v2;
pub use catalog::{
    Catalog, Conversion, Resource, Schema, Subresource,
    converter::{ConversionFn, Converter},
    maturity,
};
pub use contract::{
    Caller, Deleted, Deletion, Encoded, Event, EventKind, FieldValidation, Fields, ListOptions, Listed,
    PatchBody, WatchOptions, WatchStream, WriteOptions, Written,
};
pub use json::{CachedEncoding, Json, Packed};
pub use options::{Apis, InvalidOptions, Options, VersionSource};
pub use policy::type_warnings;
pub use registry::{Registry, WeakRegistry};
pub use storage::{Readiness, Snapshot, encryption};

#[doc(hidden)]
pub use {
    catalog::{Review, ServedBy},
    storage::behind as cache_lag_error,
};

pub use strategy::static_pod::validate_static_pod;
