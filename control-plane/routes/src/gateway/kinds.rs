//! The `gateway.networking.k8s.io/v1` kinds, with only the fields used here. Statuses are written as patches.

use std::collections::BTreeMap;

use k8s_openapi::{
    ClusterResourceScope, Metadata, NamespaceResourceScope, Resource,
    apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The Gateway API group.
pub const GROUP: &str = "gateway.networking.k8s.io";

/// A kind whose status is stored as raw JSON.
pub trait WithStatus {
    /// The status.
    fn status(&self) -> &Value;
}

macro_rules! kind {
    ($(#[$doc:meta])* $name:ident, $spec:ty, $version:literal, $plural:literal, $scope:ty) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, Deserialize, Serialize)]
        #[serde(default)]
        pub struct $name {
            /// Standard object metadata.
            pub metadata: ObjectMeta,
            /// The desired state.
            pub spec: $spec,
            /// The observed state.
            pub status: Value,
        }

        impl Resource for $name {
            const API_VERSION: &'static str = concat!("gateway.networking.k8s.io/", $version);
            const GROUP: &'static str = GROUP;
            const KIND: &'static str = stringify!($name);
            const VERSION: &'static str = $version;
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = $scope;
        }

        impl WithStatus for $name {
            fn status(&self) -> &Value {
                &self.status
            }
        }

        impl Metadata for $name {
            type Ty = ObjectMeta;

            fn metadata(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }
    };
}

kind!(
    /// A class of Gateways, implemented by one controller.
    GatewayClass, ClassSpec, "v1", "gatewayclasses", ClusterResourceScope
);
kind!(
    /// A set of listeners that routes can attach to.
    Gateway, GatewaySpec, "v1", "gateways", NamespaceResourceScope
);
kind!(
    /// Routes HTTP requests.
    HTTPRoute, RouteSpec, "v1", "httproutes", NamespaceResourceScope
);
kind!(
    /// Routes gRPC requests.
    GRPCRoute, RouteSpec, "v1", "grpcroutes", NamespaceResourceScope
);
kind!(
    /// Routes TLS connections by SNI.
    TLSRoute, RouteSpec, "v1", "tlsroutes", NamespaceResourceScope
);
kind!(
    /// Routes TCP connections.
    TCPRoute, RouteSpec, "v1", "tcproutes", NamespaceResourceScope
);
kind!(
    /// Routes UDP datagrams.
    UDPRoute, RouteSpec, "v1", "udproutes", NamespaceResourceScope
);
kind!(
    /// Additional listeners for a Gateway.
    ListenerSet, ListenerSetSpec, "v1", "listenersets", NamespaceResourceScope
);
kind!(
    /// Configures TLS for connections to a Service's endpoints.
    BackendTLSPolicy, BackendTlsSpec, "v1", "backendtlspolicies", NamespaceResourceScope
);
kind!(
    /// Allows references from other namespaces to objects in this one.
    ReferenceGrant, GrantSpec, "v1", "referencegrants", NamespaceResourceScope
);

/// The spec of a GatewayClass.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClassSpec {
    /// The controller that implements this class.
    pub controller_name: String,
    /// Controller parameters. The built-in controller accepts none.
    pub parameters_ref: Value,
}

/// The spec of a Gateway.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewaySpec {
    /// The name of the GatewayClass.
    pub gateway_class_name: String,
    /// The Gateway's listeners.
    pub listeners: Vec<Listener>,
    /// The requested addresses, each with `type` and `value`.
    pub addresses: Vec<Value>,
    /// Infrastructure settings: `labels`, `annotations` and `parametersRef`.
    pub infrastructure: Value,
    /// The ListenerSets that may attach. Defaults to none.
    pub allowed_listeners: AllowedRoutes,
    /// TLS settings. `frontend` validates client certificates, and `backend` sets the Gateway's own client
    /// certificate.
    pub tls: Value,
}

/// The spec of a ListenerSet.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerSetSpec {
    /// The parent Gateway.
    pub parent_ref: ParentRef,
    /// The listeners to add.
    pub listeners: Vec<Listener>,
}

/// The spec of a BackendTLSPolicy.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackendTlsSpec {
    /// The target Services in the policy's namespace. `sectionName` selects one port.
    pub target_refs: Vec<ParentRef>,
    /// Certificate validation: `hostname`, `subjectAltNames`, and `caCertificateRefs` or
    /// `wellKnownCACertificates`.
    pub validation: Value,
}

/// A port, protocol and hostname on which a Gateway accepts traffic.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Listener {
    /// The listener's name, unique within the Gateway.
    pub name: String,
    /// The hostname to match. Matches all hosts if unset.
    pub hostname: Option<String>,
    /// The port number.
    pub port: i32,
    /// `HTTP`, `HTTPS`, `TLS`, `TCP` or `UDP`.
    pub protocol: String,
    /// The TLS mode and certificates.
    pub tls: Option<ListenerTls>,
    /// The routes that may attach.
    pub allowed_routes: AllowedRoutes,
}

/// A listener's TLS settings.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerTls {
    /// `Terminate` or `Passthrough`.
    pub mode: Option<String>,
    /// References to the certificate Secrets.
    pub certificate_refs: Vec<ObjectRef>,
}

/// Routes that may use a listener.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct AllowedRoutes {
    /// The allowed namespaces.
    pub namespaces: AllowedNamespaces,
    /// The allowed kinds. Empty allows all kinds that the protocol supports.
    pub kinds: Vec<RouteKind>,
}

/// Selects the namespaces from which routes may attach.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct AllowedNamespaces {
    /// `Same` (the default), `All` or `Selector`.
    pub from: Option<String>,
    /// The namespace selector, if `from` is `Selector`.
    pub selector: Option<LabelSelector>,
}

/// The group and kind of a route.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct RouteKind {
    /// The API group. Defaults to the Gateway API group.
    pub group: Option<String>,
    /// The kind.
    pub kind: String,
}

/// An object reference. A backend reference also has a port, weight and filters.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ObjectRef {
    /// The API group. Defaults to the core group.
    pub group: Option<String>,
    /// The kind.
    pub kind: Option<String>,
    /// The namespace. Defaults to that of the referencing object.
    pub namespace: Option<String>,
    /// The name.
    pub name: String,
    /// The port, if the reference is to a Service.
    pub port: Option<i32>,
    /// The backend's relative weight.
    pub weight: Option<u32>,
    /// Filters for the requests sent to this backend.
    pub filters: Vec<Value>,
}

/// A reference to the parent that a route attaches to.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ParentRef {
    /// The API group. Defaults to the Gateway API group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The kind. Defaults to `Gateway`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// The namespace. Defaults to that of the route.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The name.
    pub name: String,
    /// Selects one listener by name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub section_name: Option<String>,
    /// Selects the listeners on this port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<i32>,
}

/// The spec of a route of any kind. The kinds differ in `rules`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteSpec {
    /// The parents to attach to.
    pub parent_refs: Vec<ParentRef>,
    /// The hostnames to match. Empty matches all hosts of the listeners.
    pub hostnames: Vec<String>,
    /// The routing rules.
    pub rules: Vec<RouteRule>,
}

/// One rule of a route.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteRule {
    /// The rule applies if any of these match.
    pub matches: Vec<Match>,
    /// The filters for matching requests.
    pub filters: Vec<Value>,
    /// The backends for matching requests.
    pub backend_refs: Vec<ObjectRef>,
    /// The `request` and `backendRequest` timeouts.
    pub timeouts: BTreeMap<String, String>,
    /// The retry policy. Available only in the experimental channel.
    pub retry: Value,
}

/// Conditions that must all match a request.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Match {
    /// The path match, for HTTPRoutes.
    pub path: Option<ValueMatch>,
    /// The header matches.
    pub headers: Vec<ValueMatch>,
    /// The query parameter matches.
    pub query_params: Vec<ValueMatch>,
    /// An HTTP method, or a gRPC service and method.
    pub method: Value,
}

/// A match on a path, header or query parameter.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ValueMatch {
    /// `Exact`, `PathPrefix` or `RegularExpression`.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// The name of the header or query parameter.
    pub name: String,
    /// The value or pattern to match.
    pub value: String,
}

/// The spec of a ReferenceGrant.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct GrantSpec {
    /// The allowed sources of references.
    pub from: Vec<GrantFrom>,
    /// The allowed targets of references.
    pub to: Vec<GrantTo>,
}

/// The objects that a grant allows references from.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct GrantFrom {
    /// The API group of the referencing objects.
    pub group: String,
    /// The kind of the referencing objects.
    pub kind: String,
    /// The namespace of the referencing objects.
    pub namespace: String,
}

/// The objects that a grant allows references to.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct GrantTo {
    /// The API group of the referenced objects.
    pub group: String,
    /// The kind of the referenced objects.
    pub kind: String,
    /// Restricts the grant to one object, if set.
    pub name: Option<String>,
}
