//! The standard gRPC health service. As in etcd, a voter reports `SERVING` once it is ready, even if it
//! later loses its quorum. `/readyz` also checks the quorum.

use tonic::Request;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_health::server::{HealthReporter, HealthService, WatchStream};

use super::authentication::{Needs, needs_leader};
use super::{Api, GrpcResult};

/// The health service of a member.
pub struct WhenReady {
    api: Api,
    serving: HealthService,
}

impl WhenReady {
    /// Creates the service.
    pub(super) fn new(api: &Api) -> Self {
        Self { api: api.clone(), serving: HealthService::from_health_reporter(HealthReporter::new()) }
    }
}

#[tonic::async_trait]
impl Health for WhenReady {
    async fn check(&self, request: Request<HealthCheckRequest>) -> GrpcResult<HealthCheckResponse> {
        self.api.admit(Needs::ReadyVoter, needs_leader(request.metadata())).await?;
        self.serving.check(request).await
    }

    type WatchStream = WatchStream;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> GrpcResult<WatchStream> {
        self.api.admit(Needs::ReadyVoter, needs_leader(request.metadata())).await?;
        self.serving.watch(request).await
    }
}
