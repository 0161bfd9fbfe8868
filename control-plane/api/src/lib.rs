//! Shared types and interfaces of the Kubernetes API. Performs no I/O.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! All layers above the store use this crate for resource identifiers, object metadata ([`meta`]), errors
//! ([`status`]) and the interface through which plugins access objects ([`objects`]). It also contains the
//! schema table and the patch algorithms, which are pure functions.

pub mod apply;
pub mod bootstrap_token;
pub mod certificates;
mod cidrs;
pub mod discovery;
mod health;
pub mod identity;
mod invalid;
pub mod json;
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
pub mod yaml;

pub use cidrs::{Cidrs, CidrsError, Family};
pub use health::Health;
pub use invalid::Invalid;
pub use resource::{GroupResource, GroupVersionKind, GroupVersionResource};
pub use status::{Reason, Status};
pub use version::KubernetesVersion;

/// The IngressClass controller name for Ingresses served by node agents.
pub const INGRESS_CONTROLLER: &str = "kontiki.io/ingress";

/// The GatewayClass controller name for Gateways served by node agents.
pub const GATEWAY_CONTROLLER: &str = "kontiki.io/gateway";

/// Returns the name that Kubernetes, Go and OCI images use for this machine's architecture.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        "powerpc64" => "ppc64le",
        other => other,
    }
}
