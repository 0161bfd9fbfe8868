//! The agent's interface to the container runtime: the CRI v1 client, sandbox and container labels, and an
//! in-memory fake.

pub mod fake;
pub mod instrumented;
pub mod labels;
pub(crate) mod log;

pub use cri_client::{
    Error, Events, Kind, PullProgress, Reference, Remote, Result, Runtime, Selector, exec_output, image_name,
    reference::canonical_registry, v1,
};

/// Whether a container is running, or may be because the runtime does not respond.
pub(crate) async fn is_running(runtime: &dyn Runtime, id: &str) -> bool {
    match runtime.container_status(id).await {
        Ok(status) => status.state == v1::ContainerState::ContainerRunning as i32,
        Err(e) => e.kind != Kind::NotFound,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Kind, Remote, Runtime as _};

    #[tokio::test]
    async fn a_request_fails_after_the_configured_timeout() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("runtime.sock");
        let _silent = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let runtime = Remote::new(&socket).unwrap().with_timeout(Some(Duration::from_millis(10)));
        let outcome = tokio::time::timeout(Duration::from_secs(60), runtime.version()).await.unwrap();
        assert_eq!(outcome.unwrap_err().kind, Kind::Timeout);
    }
}
