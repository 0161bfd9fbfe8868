//! Vocabulary and contracts of the Kubernetes API; no I/O.
//!
//! Everything above the store speaks in these words: what a resource is called, what an object looks like
//! ([`meta`]), what went wrong ([`status`]), and how a plugin asks for objects ([`objects`]). The schema
//! table and the patches that it drives live here too, because they are pure functions of data.

pub mod apply;
pub mod bootstrap_token;
pub mod certificates;
mod cidrs;
pub mod discovery;
mod health;
pub mod identity;
mod invalid;
pub mod json;
#[doc(hidden)]
pub mod known_bugs;
pub mod kubeconfig;
pub mod listeners;
pub mod log_search;
pub mod meta;
pub mod names;
pub mod objects;
pub mod openapi;
pub mod patch;
pub mod pattern;
pub mod pem;
pub mod percent;
pub mod pointer;
pub mod protected;
pub mod protobuf;
pub mod quantity;
pub mod quota;
pub mod resource;
pub mod revocation;
pub mod scan;
pub mod schedule;
pub mod schema;
pub mod selector;
pub mod status;
pub mod traffic_claims;
mod version;

pub use cidrs::{Cidrs, CidrsError, Family};
pub use health::Health;
pub use invalid::Invalid;
pub use resource::{GroupResource, GroupVersionKind, GroupVersionResource};
pub use status::{Reason, Status};
pub use version::KubernetesVersion;

/// What an IngressClass names as its controller when node agents serve its Ingresses.
pub const INGRESS_CONTROLLER: &str = "kontiki.io/ingress";

/// What a GatewayClass names as its controller when node agents serve its Gateways.
pub const GATEWAY_CONTROLLER: &str = "kontiki.io/gateway";
