//! The standard gRPC health service. As in etcd, a member reports `SERVING` once it is ready, even if it
//! later loses its quorum. `/readyz` also checks the quorum.

use tonic::Request;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tonic_health::server::{HealthReporter, HealthService, WatchStream};

use super::{GrpcResult, error};
use crate::member::Handle;

/// The health service of a member.
pub struct WhenReady {
    handle: Handle,
    serving: HealthService,
}

impl WhenReady {
    /// Creates the service.
    pub fn new(handle: &Handle) -> Self {
        Self { handle: handle.clone(), serving: HealthService::from_health_reporter(HealthReporter::new()) }
    }
}

#[tonic::async_trait]
impl Health for WhenReady {
    async fn check(&self, request: Request<HealthCheckRequest>) -> GrpcResult<HealthCheckResponse> {
        self.handle.require_ready().await.map_err(error::status)?;
        self.serving.check(request).await
    }

    type WatchStream = WatchStream;

    async fn watch(&self, request: Request<HealthCheckRequest>) -> GrpcResult<WatchStream> {
        self.handle.require_ready().await.map_err(error::status)?;
        self.serving.watch(request).await
    }
}
