//! The client for a shim's control socket.

use std::path::{Path, PathBuf};
use std::time::Duration;

use http_client::Stream;
use tokio::io::Interest;
use tokio::net::{TcpStream, UnixStream};

use super::protocol::{Description, Reply, Request, State, receive, send};
use crate::error::{Error, Result};
use crate::limits::SHIM_REQUEST_TIMEOUT;
use crate::sys::sockets;

/// A client for one sandbox's shim. Each call uses its own connection. Dropping a future closes the
/// connection, but the shim may still execute the request.
#[derive(Clone, Debug)]
pub struct Client {
    sandbox: String,
    socket: PathBuf,
}

impl Client {
    /// Creates a client without connecting.
    pub fn new(sandbox: &str, socket: &Path) -> Self {
        Self { sandbox: sandbox.into(), socket: socket.into() }
    }

    fn disconnected_error(&self, reason: impl std::fmt::Display) -> Error {
        Error::ShimGone { sandbox: self.sandbox.clone(), reason: reason.to_string() }
    }

    async fn call(&self, request: &Request) -> Result<(UnixStream, Reply)> {
        let exchange = async {
            let stream = sockets::connect(&self.socket)?;
            let mut stream = UnixStream::from_std(stream)?;
            send(&mut stream, request).await?;
            let reply = receive::<Reply>(&mut stream).await?;
            Ok::<_, std::io::Error>((stream, reply))
        };
        let response = tokio::time::timeout(timeout_of(request), exchange).await;
        let stalled = |_| Error::Timeout(format!("the shim of sandbox {} did not respond", self.sandbox));
        match response.map_err(stalled)?.map_err(|error| self.disconnected_error(error))? {
            (_, Reply::Failed(text)) => Err(Error::Shim(text)),
            response => Ok(response),
        }
    }

    /// Sends a request and waits for it to complete.
    pub async fn command(&self, request: &Request) -> Result<()> {
        self.call(request).await.map(|_| ())
    }

    /// Opens a stream with [`Request::Exec`] or [`Request::Attach`].
    pub async fn open(&self, request: &Request) -> Result<UnixStream> {
        self.call(request).await.map(|(stream, _)| stream)
    }

    /// Connects to a port inside the pod.
    pub async fn connect_to_port(&self, port: u16) -> Result<Box<dyn Stream>> {
        let (stream, reply) = self.call(&Request::PortForward { port, wants_socket: true }).await?;
        if !matches!(reply, Reply::Socket) {
            return Ok(Box::new(stream));
        }
        let receive = async {
            let socket = stream.async_io(Interest::READABLE, || sockets::receive_descriptor(&stream));
            // The shim has already made the socket non-blocking.
            TcpStream::from_std(tokio::time::timeout(SHIM_REQUEST_TIMEOUT, socket).await??.into())
        };
        Ok(Box::new(receive.await.map_err(Error::system("receiving the connection to the pod"))?))
    }

    /// Returns the current state of the shim and its containers.
    pub async fn describe(&self) -> Result<Description> {
        match self.call(&Request::Describe).await? {
            (_, Reply::Description(description)) => Ok(description),
            (_, other) => Err(self.disconnected_error(format!("unexpected reply {other:?}"))),
        }
    }

    /// Returns the current state and a stream of subsequent changes.
    pub async fn watch(&self) -> Result<(Description, Changes)> {
        match self.call(&Request::Watch).await? {
            (stream, Reply::Description(description)) => Ok((description, Changes { stream })),
            (_, other) => Err(self.disconnected_error(format!("unexpected reply {other:?}"))),
        }
    }
}

/// Returns how long to wait for a reply. A timeout is an unknown outcome, so a request has one only if its
/// caller can ignore a late execution.
fn timeout_of(request: &Request) -> Duration {
    match request {
        // After a failure, the caller would delete the container's files, replace it, or kill the pod.
        Request::Create(_) | Request::Start { .. } | Request::Watch => Duration::MAX,
        // These are idempotent, or the shim drops them when the connection closes.
        Request::Describe
        | Request::Kill { .. }
        | Request::Delete { .. }
        | Request::ReopenLog { .. }
        | Request::Shutdown
        | Request::Exec(_)
        | Request::Attach { .. }
        | Request::PortForward { .. } => SHIM_REQUEST_TIMEOUT,
    }
}

/// A stream of container state changes from a shim.
#[derive(Debug)]
pub struct Changes {
    stream: UnixStream,
}

impl Changes {
    /// Returns the next change, or `None` if the shim exited or disconnected. Not cancel-safe.
    pub async fn next(&mut self) -> Option<State> {
        match receive::<Reply>(&mut self.stream).await {
            Ok(Reply::Changed(state)) => Some(state),
            Ok(_) | Err(_) => None,
        }
    }
}
