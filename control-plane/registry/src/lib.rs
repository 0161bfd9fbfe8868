//! The one write path of the API, without HTTP.
//!
//! Transports (REST, gRPC) parse a request, authenticate and authorize it, and then call one of the verbs of
//! [`Registry`]. Everything an object goes through lives here, once for all kinds and all callers; a kind adds
//! a row to the [`Catalog`] and, where it is particular, a strategy.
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
//! The current object is taken from the watch cache, changed, defaulted, admitted, validated, encoded once and
//! committed in a transaction that compares its revision, and whatever must hold with it: that an address is
//! free, that a leader still leads. If somebody was faster the transaction answers with what is there, and the
//! change is made again on that. An error found on a state from the cache is checked on a fresh one before the
//! caller hears of it.
//!
//! # The life of a read
//!
//! One watch of the store feeds the caches of all resources, so the cache knows the revision up to which it is
//! complete. A consistent read asks the store for its revision, waits until the cache has reached it, and
//! takes a snapshot: shared bytes, no copies, no decoding. Pages of a list come from one snapshot.
//!
//! # Invariants
//!
//! - C1: storage takes only `Admitted` objects, and only `admission` makes them.
//! - C3: an unknown field is kept or reported, by the schema check at the entrance.
//! - C4: a fenced write carries the revision of the lease that was checked.
//! - C5: lists that multiply have limits, and heavy requests leave the threads that serve, see [`offload`].
//! - C7: a registry that cannot confirm that it is current ends its watches and says so, see [`Readiness`].
//! - C9: no read returns a purged value, and no list or watch in a namespace returns objects of an earlier namespace of that name.
//! - S3: a cache applies changes and registers watchers under one lock; a watcher that falls behind its bound
//!   is cut off, and resumes.
//! - S4: a read without a resource version, and a list or watch with `"0"`, is not older than any write acknowledged before it.
//! - S8: the bounds are in [`limits`].
//!
//! Values of chosen resources are encrypted on their way to the store, see [`encryption`]. Every write records its author, and
//! earlier states can be read, see [`past`].
//!
//! # Not here
//!
//! Authentication, authorization, audit, HTTP, discovery and tables are the transport's. Objects that need a
//! controller (endpoints, tokens, the contents of a namespace that goes) are made by controllers.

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
pub use catalog::{
    Catalog, Conversion, Resource, Schema, Subresource,
    converter::{ConversionFn, Converter},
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
