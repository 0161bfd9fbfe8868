//! A member's etcd v3 gRPC API and plain HTTP endpoints.
//!
//! | files | serve |
//! |---|---|
//! | `kv`, `watch`, `lease`, `cluster`, `maintenance`, `auth`, `lock`, `election` | the services of etcd |
//! | `history` | Kontiki's History service |
//! | `health` | the standard gRPC health service |
//! | `members` | peer RPCs |
//! | `http_endpoints` | health, metrics, version, and the same API as JSON |
//!
//! Each file translates one service's requests to [`Handle`] calls and converts the results, with no logic of
//! its own. `authentication` identifies the caller, and `error` chooses the error codes and messages, which
//! etcd clients match verbatim.
//!
//! The downgrade API is unsupported, because members can be rolled back without it; see
//! [`level`](crate::level).

mod auth;
mod authentication;
mod cluster;
pub(crate) mod convert;
mod election;
mod error;
pub(crate) mod fast_path;
mod health;
mod history;
mod http_endpoints;
mod instrumentation;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod members;
mod watch;

use std::sync::Arc;

use prost_reflect::DescriptorPool;
use proto::etcd::{etcdserverpb as pb, v3electionpb, v3lockpb};
use proto::store::{history_server::HistoryServer, members_server::MembersServer};
use store_client::Revision;
use tonic::service::Routes;
use tonic_health::pb::health_server::HealthServer;
use tower::Layer as _;

use crate::auth::Caller;
use crate::limits::{GRPC_OVERHEAD_BYTES, LEASE_REQUEST_BYTES_MAX};
use crate::member::Handle;
use crate::metrics::calls::Calls;
pub use fast_path::Router;
use http_endpoints::Port;
pub use http_endpoints::json_paths;
use instrumentation::Instrumentation;
use watch::Watches;

/// The etcd version whose API is implemented. Clients use it for feature detection.
pub const ETCD_VERSION: &str = "3.6.0";

/// The reported cluster version: [`ETCD_VERSION`] without the patch number, as in etcd.
pub const ETCD_CLUSTER_VERSION: &str = "3.6";

/// The result of a gRPC call.
type GrpcResult<T> = Result<tonic::Response<T>, tonic::Status>;

/// The services of a member.
pub struct Services {
    handle: Handle,
    calls: Arc<Calls>,
    clients: Api,
    peers: Api,
}

impl Services {
    /// Creates the services of a member.
    pub fn new(handle: &Handle) -> Self {
        Self {
            handle: handle.clone(),
            calls: Arc::new(Calls::new(&protocol())),
            // Clients are anonymous until they authenticate.
            clients: Api {
                handle: handle.acting_for(Caller::Anonymous),
                certificates_name_users: handle.options().certificates_name_users(),
            },
            // Peers are trusted, because their certificates authenticate them.
            peers: Api { handle: handle.clone(), certificates_name_users: false },
        }
    }

    /// Adds the peer services to `routes`.
    pub fn for_peers(&self, routes: Routes) -> Routes {
        let cluster = cluster::ReadOnly(self.peers.clone());
        let routes = routes
            .add_service(pb::cluster_server::ClusterServer::new(cluster))
            .add_service(MembersServer::new(self.peers.clone()));
        Routes::from(http_endpoints::add_for_peers(routes.into_axum_router(), &self.handle))
    }

    /// Returns all client-facing routes.
    pub fn for_clients(&self) -> Routes {
        let api = &self.clients;
        let services = Routes::new(kv_server(api))
            .add_service(watch_server(api))
            .add_service(lease_server(api))
            .add_service(pb::maintenance_server::MaintenanceServer::new(api.clone()))
            .add_service(pb::auth_server::AuthServer::new(api.clone()))
            .add_service(HistoryServer::new(api.clone()))
            .add_service(v3lockpb::lock_server::LockServer::new(api.clone()))
            .add_service(v3electionpb::election_server::ElectionServer::new(api.clone()))
            .add_service(HealthServer::new(health::WhenReady::new(api)))
            .add_service(pb::cluster_server::ClusterServer::new(api.clone()));
        let options = self.handle.options();
        let mut router = services.into_axum_router().layer(self.instrumentation());
        if options.gateway {
            router = http_endpoints::add_gateway(router, options.request_bytes_max);
        }
        Routes::from(http_endpoints::add(router, &self.handle, &self.calls, Port::Clients))
    }

    /// Returns only the health, version and metrics routes.
    pub fn http_endpoints(&self) -> Routes {
        let nothing = Routes::default().into_axum_router();
        Routes::from(http_endpoints::add(nothing, &self.handle, &self.calls, Port::Metrics))
    }

    /// Creates a router without a fast path.
    pub fn router(&self, routes: Routes) -> Router {
        Router::new(routes)
    }

    /// Creates the client router, with a fast path for the hottest services.
    pub fn client_router(&self, routes: Routes) -> Router {
        let (api, instrumentation) = (&self.clients, self.instrumentation());
        Router::new(routes).with_fast_path(fast_path::FastPath {
            kv: instrumentation.layer(kv_server(api)),
            watch: instrumentation.layer(watch_server(api)),
            lease: instrumentation.layer(lease_server(api)),
        })
    }

    fn instrumentation(&self) -> Instrumentation {
        Instrumentation::new(&self.handle, &self.calls)
    }
}

fn kv_server(api: &Api) -> pb::kv_server::KvServer<Api> {
    pb::kv_server::KvServer::new(api.clone()).max_decoding_message_size(message_bytes_max(&api.handle))
}

fn watch_server(api: &Api) -> Watches {
    // Any key that can be written must be watchable, so watches use the same message size limit as puts.
    Watches::new(api, message_bytes_max(&api.handle))
}

fn lease_server(api: &Api) -> pb::lease_server::LeaseServer<Api> {
    pb::lease_server::LeaseServer::new(api.clone()).max_decoding_message_size(LEASE_REQUEST_BYTES_MAX)
}

/// Returns the maximum size of a KV or Watch request message, and of a fragment of a watch response.
fn message_bytes_max(handle: &Handle) -> usize {
    handle.options().request_bytes_max.saturating_add(GRPC_OVERHEAD_BYTES)
}

/// Returns the descriptors of all messages and services in etcd's protocol.
pub(crate) fn protocol() -> DescriptorPool {
    DescriptorPool::decode(proto::etcd::DESCRIPTORS).expect("the generated descriptors are valid")
}

/// Implements the gRPC services. Each request uses an instance that acts for its caller; see
/// `authentication`.
#[derive(Clone)]
pub struct Api {
    handle: Handle,
    /// Whether client certificates are required and their common names are used as user names.
    certificates_name_users: bool,
}

impl Api {
    /// Builds a response header for a revision.
    fn header(&self, revision: Revision) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader {
            cluster_id: self.handle.cluster_id(),
            member_id: self.handle.member_id().0,
            revision: revision.0,
            raft_term: self.handle.leadership_now().term.0,
        })
    }

    /// Builds a response header with the current revision.
    fn header_now(&self) -> Option<pb::ResponseHeader> {
        self.header(self.handle.revision())
    }
}
