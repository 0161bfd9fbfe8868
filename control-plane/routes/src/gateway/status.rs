//! What is said about the objects of the Gateway API. A controller writes it.

use std::collections::BTreeMap;

use super::{Placement, kinds::ParentRef};
use crate::{Key, Owner};

/// The specification's names for what is served, in alphabetical order, as the status of a GatewayClass wants them.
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

/// What can be used with the kinds of a channel. Those of the standard one have no field for retries.
pub fn features(is_experimental: bool) -> impl Iterator<Item = &'static str> {
    FEATURES.iter().copied().filter(move |name| is_experimental || !name.starts_with("HTTPRouteRetry"))
}

/// All that a controller writes.
#[derive(Debug, Default)]
pub struct Statuses {
    /// By Gateway or ListenerSet.
    pub summaries: BTreeMap<Owner, Summary>,
    /// By Gateway, unless it is refused as a whole.
    pub placements: BTreeMap<Key, Placement>,
    /// By route.
    pub routes: BTreeMap<Owner, Vec<ParentStatus>>,
    /// By BackendTLSPolicy: one entry for each Gateway that leads to its Services.
    pub policies: BTreeMap<Key, Vec<ParentStatus>>,
}

/// What is said about a Gateway or a ListenerSet.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// About the whole.
    pub conditions: Vec<Condition>,
    /// About each listener.
    pub listeners: Vec<ListenerStatus>,
    /// How many ListenerSets a Gateway has accepted.
    pub attached_sets: usize,
}

/// What is said about a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerStatus {
    /// Its name.
    pub name: String,
    /// Kinds of routes it takes.
    pub kinds: Vec<&'static str>,
    /// How many have it.
    pub attached: usize,
    /// About it.
    pub conditions: Vec<Condition>,
}

impl ListenerStatus {
    pub(super) fn holds(&self, kind: &str) -> bool {
        self.conditions.iter().any(|condition| condition.kind == kind && condition.holds)
    }
}

/// What is said about the attachment of a route or a policy.
#[derive(Clone, Debug)]
pub struct ParentStatus {
    /// Which.
    pub parent: ParentRef,
    /// About it.
    pub conditions: Vec<Condition>,
}

/// A statement about an object, as conditions make it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// `Accepted` and others.
    pub kind: &'static str,
    /// Whether it is so.
    pub holds: bool,
    /// One word.
    pub reason: &'static str,
    /// For people.
    pub message: String,
}

impl Condition {
    /// It is so, and there is no more to say.
    pub fn yes(kind: &'static str) -> Self {
        Self::because(kind, kind, "")
    }

    /// It is so, for a reason.
    pub fn because(kind: &'static str, reason: &'static str, message: impl Into<String>) -> Self {
        Self { kind, holds: true, reason, message: message.into() }
    }

    /// It is not so.
    pub fn no(kind: &'static str, reason: &'static str, message: impl Into<String>) -> Self {
        Self { kind, holds: false, reason, message: message.into() }
    }

    /// Something that is named cannot be used.
    pub(super) fn unresolved(reason: &'static str, message: impl Into<String>) -> Self {
        Self::no("ResolvedRefs", reason, message)
    }
}
