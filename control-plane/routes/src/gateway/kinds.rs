//! The kinds of `gateway.networking.k8s.io/v1`, as far as they are read here. Statuses are written as patches.

use std::collections::BTreeMap;

use k8s_openapi::{
    ClusterResourceScope, Metadata, NamespaceResourceScope, Resource,
    apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta},
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The group.
pub const GROUP: &str = "gateway.networking.k8s.io";

/// Kinds whose status is kept as it came.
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
            /// Its metadata.
            pub metadata: ObjectMeta,
            /// What is wanted.
            pub spec: $spec,
            /// What was found.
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
    /// Who serves Gateways.
    GatewayClass, ClassSpec, "v1", "gatewayclasses", ClusterResourceScope
);
kind!(
    /// Ports and hosts that routes can use.
    Gateway, GatewaySpec, "v1", "gateways", NamespaceResourceScope
);
kind!(
    /// Where HTTP requests go.
    HTTPRoute, RouteSpec, "v1", "httproutes", NamespaceResourceScope
);
kind!(
    /// Where gRPC requests go.
    GRPCRoute, RouteSpec, "v1", "grpcroutes", NamespaceResourceScope
);
kind!(
    /// Where connections of TLS go, by their server name.
    TLSRoute, RouteSpec, "v1", "tlsroutes", NamespaceResourceScope
);
kind!(
    /// Where connections of TCP go.
    TCPRoute, RouteSpec, "v1", "tcproutes", NamespaceResourceScope
);
kind!(
    /// Where datagrams of UDP go.
    UDPRoute, RouteSpec, "v1", "udproutes", NamespaceResourceScope
);
kind!(
    /// More listeners for a Gateway.
    ListenerSet, ListenerSetSpec, "v1", "listenersets", NamespaceResourceScope
);
kind!(
    /// Says that the pods of a Service are spoken to by TLS.
    BackendTLSPolicy, BackendTlsSpec, "v1", "backendtlspolicies", NamespaceResourceScope
);
kind!(
    /// Lets objects of other namespaces name those of this one.
    ReferenceGrant, GrantSpec, "v1", "referencegrants", NamespaceResourceScope
);

/// The spec of a GatewayClass.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClassSpec {
    /// Who serves its Gateways.
    pub controller_name: String,
    /// Settings for the controller. Ours takes none.
    pub parameters_ref: Value,
}

/// The spec of a Gateway.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct GatewaySpec {
    /// Its class.
    pub gateway_class_name: String,
    /// Its ports.
    pub listeners: Vec<Listener>,
    /// Addresses that it asks for, each with `type` and `value`.
    pub addresses: Vec<Value>,
    /// May have a `parametersRef`.
    pub infrastructure: Value,
    /// Which ListenerSets may add to it; none when missing.
    pub allowed_listeners: AllowedRoutes,
    /// Has `frontend`, for the certificates of clients, and `backend`, for its own as a client.
    pub tls: Value,
}

/// The spec of a ListenerSet.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerSetSpec {
    /// Its Gateway.
    pub parent_ref: ParentRef,
    /// Its ports.
    pub listeners: Vec<Listener>,
}

/// The spec of a BackendTLSPolicy.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackendTlsSpec {
    /// Services of its namespace; `sectionName` names one port.
    pub target_refs: Vec<ParentRef>,
    /// Has `hostname`, `subjectAltNames`, and `caCertificateRefs` or `wellKnownCACertificates`.
    pub validation: Value,
}

/// A port with a host.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Listener {
    /// Tells it from others of the Gateway.
    pub name: String,
    /// For which hosts; all when empty.
    pub hostname: Option<String>,
    /// Its number.
    pub port: i32,
    /// `HTTP`, `HTTPS` and others.
    pub protocol: String,
    /// Its certificates.
    pub tls: Option<ListenerTls>,
    /// Who may use it.
    pub allowed_routes: AllowedRoutes,
}

/// How a listener speaks TLS.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ListenerTls {
    /// `Terminate` or `Passthrough`.
    pub mode: Option<String>,
    /// Secrets.
    pub certificate_refs: Vec<ObjectRef>,
}

/// Routes that may use a listener.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct AllowedRoutes {
    /// Where they are.
    pub namespaces: AllowedNamespaces,
    /// Their kinds; all that fit when empty.
    pub kinds: Vec<RouteKind>,
}

/// Namespaces of routes.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct AllowedNamespaces {
    /// `Same`, `All` or `Selector`; the first when missing.
    pub from: Option<String>,
    /// For the last.
    pub selector: Option<LabelSelector>,
}

/// A kind of routes.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct RouteKind {
    /// Ours when missing.
    pub group: Option<String>,
    /// The kind.
    pub kind: String,
}

/// A reference to an object; to a Service, with its port and share.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ObjectRef {
    /// The group; that of Services and Secrets when missing.
    pub group: Option<String>,
    /// The kind.
    pub kind: Option<String>,
    /// The namespace; that of who refers when missing.
    pub namespace: Option<String>,
    /// The name.
    pub name: String,
    /// The port, if the reference is to a Service.
    pub port: Option<i32>,
    /// Its share of the requests.
    pub weight: Option<u32>,
    /// Changes on the way to it.
    pub filters: Vec<Value>,
}

/// What a route wants to be attached to.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ParentRef {
    /// Ours when missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// `Gateway` when missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// The route's own when missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The name.
    pub name: String,
    /// One listener.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub section_name: Option<String>,
    /// Listeners of one port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<i32>,
}

/// The spec of a route of any kind. The kinds differ in `rules`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteSpec {
    /// Where it is attached.
    pub parent_refs: Vec<ParentRef>,
    /// For which hosts; all of its listeners when empty.
    pub hostnames: Vec<String>,
    /// Where requests go.
    pub rules: Vec<RouteRule>,
}

/// Some requests of a route.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RouteRule {
    /// Which; any of these.
    pub matches: Vec<Match>,
    /// What happens to them.
    pub filters: Vec<Value>,
    /// Where they go.
    pub backend_refs: Vec<ObjectRef>,
    /// Times they may take.
    pub timeouts: BTreeMap<String, String>,
    /// When they are sent again. Only the experimental channel has it.
    pub retry: Value,
}

/// What must hold for a request.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Match {
    /// Its path, of HTTP.
    pub path: Option<ValueMatch>,
    /// Its headers.
    pub headers: Vec<ValueMatch>,
    /// Parameters of its query.
    pub query_params: Vec<ValueMatch>,
    /// Its method: a word of HTTP, or service and method of gRPC.
    pub method: Value,
}

/// What a text must be.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ValueMatch {
    /// `Exact`, `PathPrefix` or `RegularExpression`.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// The name of the header or query parameter.
    pub name: String,
    /// The text.
    pub value: String,
}

/// The spec of a ReferenceGrant.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct GrantSpec {
    /// Who may refer.
    pub from: Vec<GrantFrom>,
    /// To what.
    pub to: Vec<GrantTo>,
}

/// Objects that may refer.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct GrantFrom {
    /// Their group.
    pub group: String,
    /// Their kind.
    pub kind: String,
    /// Their namespace.
    pub namespace: String,
}

/// Objects that may be referred to.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct GrantTo {
    /// Their group.
    pub group: String,
    /// Their kind.
    pub kind: String,
    /// One of them; all when missing.
    pub name: Option<String>,
}
