//! What the Node reports about its container runtime. A short outage of the runtime changes nothing, because
//! a node that is not ready loses its Service endpoints.

use tokio::time::Instant;

use crate::{
    cri::{self, Runtime, v1},
    limits,
};

/// The runtime's last responses.
#[derive(Clone, Debug, Default)]
pub struct Description {
    /// The runtime's name and version.
    pub version: v1::VersionResponse,
    /// The runtime's conditions, or the error if it has never responded or has not for too long.
    pub status: Option<cri::Result<v1::RuntimeStatus>>,
    /// The runtime's handlers.
    pub handlers: Vec<v1::RuntimeHandler>,
    /// The features that do not depend on the handler.
    pub features: Option<v1::RuntimeFeatures>,
    /// The images on the node.
    pub images: Vec<v1::Image>,
    /// When the runtime last reported its conditions.
    pub responded_at: Option<Instant>,
}

impl Description {
    /// Queries the runtime. A failed call keeps the previous value.
    pub async fn refresh(&mut self, runtime: &dyn Runtime) {
        let (status, version, handlers, features, images) = tokio::join!(
            bounded(runtime.status()),
            bounded(runtime.version()),
            bounded(runtime.handlers()),
            bounded(runtime.features()),
            bounded(runtime.list_images())
        );
        self.observe(status, Instant::now());
        replace(&mut self.version, version);
        replace(&mut self.handlers, handlers);
        replace(&mut self.features, features.map(Some));
        replace(&mut self.images, images);
    }

    fn observe(&mut self, status: cri::Result<v1::RuntimeStatus>, now: Instant) {
        if status.is_ok() {
            self.responded_at = Some(now);
        } else if self.responded_at.is_some_and(|at| now < at + limits::RUNTIME_OUTAGE_MAX) {
            return;
        }
        self.status = Some(status);
    }
}

/// Limits a call, because the Node's status is not written while the agent waits for a frozen runtime.
async fn bounded<T>(call: impl Future<Output = cri::Result<T>>) -> cri::Result<T> {
    let response = tokio::time::timeout(limits::RUNTIME_OUTAGE_MAX, call).await;
    response.unwrap_or_else(|_| Err(cri::Error::new(cri::Kind::Timeout, "the runtime did not respond")))
}

fn replace<T>(last: &mut T, response: cri::Result<T>) {
    if let Ok(value) = response {
        *last = value;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_frozen_runtime_is_down_before_the_request_timeout() {
        let start = Instant::now();
        let mut description = Description { responded_at: Some(start), ..Description::default() };
        description.observe(bounded(std::future::pending()).await, Instant::now());
        assert!(matches!(description.status, Some(Err(_))));
        assert_eq!(start.elapsed().as_secs(), 30);
    }

    #[test]
    fn a_runtime_is_down_after_half_a_minute_without_a_response() {
        let (mut description, start) = (Description::default(), Instant::now());
        let is_up = [(0, false), (1, true), (30, false), (31, false), (32, true)].map(|(at_s, responds)| {
            let status = responds.then(v1::RuntimeStatus::default);
            let status = status.ok_or_else(|| cri::Error::new(cri::Kind::Unavailable, "gone"));
            description.observe(status, start + Duration::from_secs(at_s));
            matches!(description.status, Some(Ok(_)))
        });
        assert_eq!(is_up, [false, true, true, false, true]);
    }
}
