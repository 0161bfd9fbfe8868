//! Lifecycle hooks: postStart and preStop.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, LifecycleHandler};

use super::events::Events;
use crate::{
    cri,
    probe::http::{self, Get, Purpose},
};

/// Why a hook failed. The message includes the cause. It must not be recorded in an event, because a hook's
/// command, URL and output can contain secrets.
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
    /// The pod's event recorder. An orphan has none.
    pub events: Option<&'a Events>,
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
        let host = http::authority(&get.host, get.port);
        let has_fallen_back = request(get).await?;
        if let Some(events) = target.events.filter(|_| has_fallen_back) {
            let text = format!(
                "request to HTTPS lifecycle hook {host} got HTTP response, retry with HTTP succeeded"
            );
            events.warning("LifecycleHTTPFallback", text);
        }
        return Ok(());
    }
    if let Some(action) = &hook.sleep {
        tokio::time::sleep(Duration::from_secs(u64::try_from(action.seconds).unwrap_or(0))).await;
        return Ok(());
    }
    Err(Error::NoHandler)
}

/// As upstream, any HTTP response counts as success, however long it takes. If the server does not speak TLS,
/// an HTTPS request is repeated over HTTP, without its credentials. Returns whether that happened.
async fn request(mut get: Get) -> Result<bool, http::Error> {
    let mut has_fallen_back = false;
    loop {
        match get.send(Purpose::Hook, Duration::MAX).await {
            Err(why) if get.scheme == "https" && why.is_plaintext_response() => {
                has_fallen_back = true;
                get.scheme = "http".to_owned();
                get.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("authorization"));
            }
            Ok(_) | Err(http::Error::Body(..)) => return Ok(has_fallen_back),
            Err(why) => return Err(why),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    #[tokio::test]
    async fn an_https_hook_falls_back_to_http_without_its_credentials() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let get = Get {
            scheme: "https".into(),
            host: "127.0.0.1".into(),
            port: listener.local_addr().unwrap().port(),
            path: "/drain".into(),
            headers: vec![("Authorization".into(), "secret".into()), ("A".into(), "kept".into())],
        };
        let server = tokio::spawn(async move {
            let mut received = Vec::new();
            for _ in 0..2 {
                let (mut stream, _) = listener.accept().await.unwrap();
                received = vec![stream.read_u8().await.unwrap()];
                stream.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n").await.unwrap();
                // The client may reset the connection.
                let _ = stream.read_to_end(&mut received).await;
            }
            String::from_utf8(received).unwrap()
        });
        assert!(request(get).await.unwrap());
        let head = server.await.unwrap();
        assert!(
            head.starts_with("GET /drain") && head.contains("kept") && !head.contains("secret"),
            "{head}"
        );
    }
}
