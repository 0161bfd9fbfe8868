//! Lifecycle hooks: postStart and preStop.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, LifecycleHandler};

use crate::{
    cri,
    probe::http::{self, Get},
};

/// Why a hook failed. The message includes the cause.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("command '{line}' exited with {code}: {output}")]
    Exit { line: String, code: i32, output: String },
    #[error("invalid handler: nothing to do")]
    NoHandler,
    #[error(transparent)]
    Runtime(#[from] cri::Error),
    #[error(transparent)]
    Http(#[from] http::Error),
}

/// The container that a hook runs against.
pub struct Target<'a> {
    /// The runtime, for exec hooks.
    pub runtime: &'a dyn cri::Runtime,
    /// The container's specification.
    pub container: &'a Container,
    /// The ID of the container instance.
    pub container_id: &'a str,
    /// The pod's IP address, for HTTP hooks.
    pub pod_ip: &'a str,
}

/// Runs a hook to completion. Cancel-safe: dropping the future aborts the hook, as far as the container
/// allows.
pub async fn run(target: &Target<'_>, hook: &LifecycleHandler) -> Result<(), Error> {
    if let Some(action) = &hook.exec {
        let command = action.command.clone().unwrap_or_default();
        let line = command.join(" ");
        let done = target.runtime.exec_sync(target.container_id, command, 0).await?;
        return match done.exit_code {
            0 => Ok(()),
            code => Err(Error::Exit { line, code, output: cri::exec_output(&done) }),
        };
    }
    if let Some(action) = &hook.http_get {
        let get = Get::of(action, target.container, target.pod_ip)?;
        // As upstream, any HTTP response counts as success, however long it takes.
        get.send("kube-lifecycle/1.37", Duration::MAX).await?;
        return Ok(());
    }
    if let Some(action) = &hook.sleep {
        tokio::time::sleep(Duration::from_secs(u64::try_from(action.seconds).unwrap_or(0))).await;
        return Ok(());
    }
    Err(Error::NoHandler)
}
