//! The computed statuses of Gateway API objects, which a controller writes.

use std::collections::BTreeMap;

use super::{Placement, kinds::ParentRef};
use crate::{Key, Owner};

/// The supported features, sorted by name as the GatewayClass status requires.
const FEATURES: &[&str] = &[
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayBackendClientCertificate",
    "GatewayFrontendClientCertificateValidation",
    "GatewayFrontendClientCertificateValidationInsecureFallback",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayInfrastructurePropagation",
    "GatewayPort8080",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteRetry",
    "HTTPRouteRetryBackendTimeout",
    "HTTPRouteRetryConnectionError",
    "HTTPRouteSchemeRedirect",
    "ListenerSet",
    "ReferenceGrant",
    "TCPRoute",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
    "UDPRoute",
];

/// Returns the features supported with a Gateway API release channel. The standard channel's CRDs have no
/// retry field.
pub fn features(is_experimental: bool) -> impl Iterator<Item = &'static str> {
    FEATURES.iter().copied().filter(move |name| is_experimental || !name.starts_with("HTTPRouteRetry"))
}

/// The statuses of all planned objects.
#[derive(Debug, Default)]
pub struct Statuses {
    /// The status of each Gateway and ListenerSet.
    pub summaries: BTreeMap<Owner, Summary>,
    /// Where each accepted Gateway is served: on the node addresses or behind a dedicated Service.
    pub placements: BTreeMap<Key, Placement>,
    /// The parent statuses of each route.
    pub routes: BTreeMap<Owner, Vec<ParentStatus>>,
    /// The ancestor statuses of each BackendTLSPolicy, one per Gateway that routes to its Services.
    pub policies: BTreeMap<Key, Vec<ParentStatus>>,
}

/// The status of a Gateway or ListenerSet.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The object's conditions.
    pub conditions: Vec<Condition>,
    /// The status of each listener.
    pub listeners: Vec<ListenerStatus>,
    /// How many ListenerSets a Gateway has accepted.
    pub attached_sets: usize,
}

/// The status of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerStatus {
    /// The listener's name.
    pub name: String,
    /// The supported route kinds.
    pub kinds: Vec<&'static str>,
    /// The number of attached routes.
    pub attached: usize,
    /// The listener's conditions.
    pub conditions: Vec<Condition>,
}

impl ListenerStatus {
    pub(super) fn holds(&self, kind: &str) -> bool {
        self.conditions.iter().any(|condition| condition.kind == kind && condition.holds)
    }
}

/// The status of a route or policy with respect to one parent.
#[derive(Clone, Debug)]
pub struct ParentStatus {
    /// The parent or ancestor.
    pub parent: ParentRef,
    /// The conditions for this parent.
    pub conditions: Vec<Condition>,
}

/// A status condition, without timestamp or generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// The condition type, such as `Accepted`.
    pub kind: &'static str,
    /// Whether the status is `True`.
    pub holds: bool,
    /// A CamelCase reason.
    pub reason: &'static str,
    /// A human-readable message.
    pub message: String,
}

impl Condition {
    /// Creates a true condition whose reason equals its type.
    pub fn yes(kind: &'static str) -> Self {
        Self::because(kind, kind, "")
    }

    /// Creates a true condition with a reason and message.
    pub fn because(kind: &'static str, reason: &'static str, message: impl Into<String>) -> Self {
        Self { kind, holds: true, reason, message: message.into() }
    }

    /// Creates a false condition.
    pub fn no(kind: &'static str, reason: &'static str, message: impl Into<String>) -> Self {
        Self { kind, holds: false, reason, message: message.into() }
    }

    /// Creates a false `ResolvedRefs` condition.
    pub(super) fn unresolved(reason: &'static str, message: impl Into<String>) -> Self {
        Self::no("ResolvedRefs", reason, message)
    }
}
