//! Ends a call with `DeadlineExceeded` when the client's timeout expires.
//!
//! tonic answers `Cancelled`, but CRI clients recognize a timeout by its code. This timer starts just before
//! tonic's, and therefore expires first.

use http::{Request, Response};
use tokio::time::{Instant, timeout_at};
use tonic::{Status, body::Body};
use tower::{Service, ServiceExt as _};

/// Passes `request` to `service`, and stops waiting at the time in its `grpc-timeout` header.
pub fn call<S>(service: S, request: Request<Body>) -> impl Future<Output = Result<Response<Body>, S::Error>>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    let deadline =
        http_client::server::grpc_timeout(request.headers()).map(|timeout| Instant::now() + timeout);
    let response = service.oneshot(request);
    async move {
        let Some(deadline) = deadline else { return response.await };
        let late = |_| Ok(Status::deadline_exceeded("the client's deadline was exceeded").into_http());
        timeout_at(deadline, response).await.unwrap_or_else(late)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_late_call_fails_with_deadline_exceeded() {
        let stalled = tower::service_fn(|_| std::future::pending::<Result<Response<Body>, ()>>());
        let request = Request::builder().header("grpc-timeout", "1m").body(Body::empty()).unwrap();
        let status = Status::from_header_map(call(stalled, request).await.unwrap().headers()).unwrap();
        assert_eq!(status.code(), tonic::Code::DeadlineExceeded);
    }
}
