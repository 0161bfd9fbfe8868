//! The etcd v3 gRPC API of a member, and what it answers over plain HTTP.
//!
//! | files | serve |
//! |---|---|
//! | `kv`, `watch`, `lease`, `cluster`, `maintenance`, `auth`, `lock`, `election` | the services of etcd |
//! | `history` | our own service for the past |
//! | `members` | what the other members ask |
//! | `http_endpoints` | health, metrics, version, and the same API as JSON |
//!
//! Each of these files translates the requests of one service to calls of the [`Handle`], and the results back. They
//! decide nothing about data. `authentication` finds out who sends a request, and `error` chooses the texts and
//! codes of errors, which etcd's clients compare word by word.
//!
//! Downgrades are not served, because members can go back to an older version without them: see
//! [`level`](crate::level).

mod auth;
mod authentication;
mod cluster;
pub(crate) mod convert;
mod election;
mod error;
pub(crate) mod fast_path;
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
use tower::Layer as _;

use crate::auth::Caller;
use crate::limits::{GRPC_OVERHEAD_BYTES, LEASE_REQUEST_BYTES_MAX};
use crate::member::Handle;
use crate::metrics::calls::Calls;
pub use fast_path::Router;
pub use http_endpoints::json_paths;
use instrumentation::Instrumentation;
use watch::Watches;

/// The version of etcd whose API this is. Clients decide by it which calls they may use.
pub const ETCD_VERSION: &str = "3.6.0";

/// The same without the patch number, as etcd tells the version of a cluster.
pub const ETCD_CLUSTER_VERSION: &str = "3.6";

/// The result of a gRPC call.
type Answer<T> = Result<tonic::Response<T>, tonic::Status>;

/// The services of a member.
pub struct Services {
    handle: Handle,
    calls: Arc<Calls>,
    clients: Api,
    peers: Api,
}

impl Services {
    /// Makes the services of a member.
    pub fn new(handle: &Handle) -> Self {
        Self {
            handle: handle.clone(),
            calls: Arc::new(Calls::new(&protocol())),
            // Clients are nobody until they say who they are.
            clients: Api {
                handle: handle.acting_for(Caller::Nobody),
                certificates_name_users: handle.options().certificates_name_users(),
            },
            // Other members are trusted: they have proved by their certificates who they are.
            peers: Api { handle: handle.clone(), certificates_name_users: false },
        }
    }

    /// Adds to `routes` what other members ask.
    pub fn for_peers(&self, routes: Routes) -> Routes {
        let cluster = cluster::ReadOnly(self.peers.clone());
        routes
            .add_service(pb::cluster_server::ClusterServer::new(cluster))
            .add_service(MembersServer::new(self.peers.clone()))
    }

    /// Everything for clients.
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
            // A member that answers at all is up. Whether it is ready, /readyz says.
            .add_service(tonic_health::server::health_reporter().1)
            .add_service(pb::cluster_server::ClusterServer::new(api.clone()));
        let options = self.handle.options();
        let mut router = services.into_axum_router().layer(self.instrumentation());
        if options.gateway {
            router = http_endpoints::add_gateway(router, &protocol(), options.request_bytes_max);
        }
        Routes::from(http_endpoints::add(router, &self.handle, &self.calls))
    }

    /// Health, version and metrics alone.
    pub fn http_endpoints(&self) -> Routes {
        let nothing = Routes::default().into_axum_router();
        Routes::from(http_endpoints::add(nothing, &self.handle, &self.calls))
    }

    /// Serves routes as they are.
    pub fn router(&self, routes: Routes) -> Router {
        Router::new(routes)
    }

    /// Serves the routes for clients, with a shorter way to the services that are called most.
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
    // Every key that was put can be watched, so the same limit holds.
    Watches::new(api, message_bytes_max(&api.handle))
}

fn lease_server(api: &Api) -> pb::lease_server::LeaseServer<Api> {
    pb::lease_server::LeaseServer::new(api.clone()).max_decoding_message_size(LEASE_REQUEST_BYTES_MAX)
}

/// Bytes of the longest message with keys.
fn message_bytes_max(handle: &Handle) -> usize {
    handle.options().request_bytes_max.saturating_add(GRPC_OVERHEAD_BYTES)
}

/// Descriptions of all messages and services of etcd's protocol.
pub(crate) fn protocol() -> DescriptorPool {
    DescriptorPool::decode(proto::etcd::DESCRIPTORS).expect("the build has made them")
}

/// Implements the gRPC services. For each request there is one that acts for the sender: see `authentication`.
#[derive(Clone)]
pub struct Api {
    handle: Handle,
    /// Clients must show certificates, and the common name is the name of a user.
    certificates_name_users: bool,
}

impl Api {
    /// The header of an answer at a revision.
    fn header(&self, revision: Revision) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader {
            cluster_id: self.handle.cluster_id(),
            member_id: self.handle.member_id().0,
            revision: revision.0,
            raft_term: self.handle.leadership_now().term.0,
        })
    }

    /// The header of an answer that has no revision of its own.
    fn header_now(&self) -> Option<pb::ResponseHeader> {
        self.header(self.handle.revision())
    }
}
