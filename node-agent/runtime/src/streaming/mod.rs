//! The streaming server behind the URLs that CRI's `Exec`, `Attach` and `PortForward` return.
//!
//! # Proxying from the agent or a kubelet
//!
//! 1. Request a URL through CRI. It has the form `http://127.0.0.1:<port>/<exec|attach|portforward>/<token>`,
//!    is reachable in the runtime's network namespace, and is valid for one use within a minute. The CRI call
//!    fixes the terminal, streams and command, so the URL takes no query.
//! 2. Forward the client's upgrade request with the same method and the original `Connection`, `Upgrade`,
//!    `Sec-WebSocket-*` and `X-Stream-Protocol-Version` headers. The client's path, query and other headers
//!    are not used.
//! 3. Forward the response. After `101 Switching Protocols`, copy bytes in both directions until either side
//!    closes. Any other response is a plain text error.
//!
//! An agent in the same process instead passes the request to a [`Handler`], with the URL as its URI.
//!
//! | session | `Upgrade: websocket`, subprotocol | `Upgrade: SPDY/3.1`, stream protocol |
//! |---|---|---|
//! | exec, attach | all of `channels` | `channel.k8s.io`, and its versions 2 to 4 |
//! | port-forward | `SPDY/3.1+portforward.k8s.io`: SPDY in binary messages; or channels, for the ports named in the call to CRI | `portforward.k8s.io` |
//!
//! # Implementation
//!
//! Both WebSocket and SPDY streams are translated to [`crate::shim::protocol`] frames. A pod's processes
//! communicate only with their shim, except on forwarded connections, whose sockets the shim passes on.

mod channels;
mod http;
mod portforward;
mod remotecommand;
pub mod spdy;
mod websocket;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use listener::{Limits, Listener};
use parking_lot::Mutex;
use tasks::TaskSet;
use tokio::net::TcpListener;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use self::http::Handler;
pub(crate) use self::http::handler;
use crate::error::{Error, Result};
use crate::limits::{STREAM_CONNECTIONS_MAX, STREAM_TOKEN_TTL, STREAM_TOKENS_MAX};
use crate::shim::client::Client;
use crate::shim::protocol::Exec;

/// The runtime interface that streaming sessions use to reach pods and spawn tasks.
pub(crate) trait Backend: Send + Sync {
    /// Returns the registry of issued URLs.
    fn streaming(&self) -> &Streaming;
    /// Returns the set of session tasks, which the runtime awaits on shutdown.
    fn tasks(&self) -> &TaskSet;
    /// Returns a client for a sandbox's shim.
    fn shim_of_sandbox(&self, id: &str) -> Result<Client>;
    /// Returns a client for a container's shim.
    fn shim_of_container(&self, id: &str) -> Result<Client>;
    /// Returns a running container's shim, and the request to run a command in it.
    fn exec(&self, container: &str, command: &[String], tty: bool, stdin: bool) -> Result<(Client, Exec)>;
}

/// The session that a streaming URL starts.
#[derive(Clone, Debug)]
pub(crate) enum Session {
    /// Run a command.
    Exec { container: String, command: Vec<String>, tty: bool, stdin: bool, stdout: bool, stderr: bool },
    /// Attach to the container's init process.
    Attach { container: String, tty: bool, stdin: bool, stdout: bool, stderr: bool },
    /// Forward ports, which are either listed here or chosen by the client.
    PortForward { sandbox: String, ports: Vec<u16> },
}

impl Session {
    fn path(&self) -> &'static str {
        match self {
            Self::Exec { .. } => "exec",
            Self::Attach { .. } => "attach",
            Self::PortForward { .. } => "portforward",
        }
    }
}

/// The streaming server's address and its issued URLs.
#[derive(Debug)]
pub(crate) struct Streaming {
    address: SocketAddr,
    listener: Mutex<Option<TcpListener>>,
    offered: Mutex<HashMap<String, (Session, Instant)>>,
}

impl Streaming {
    /// Binds the address.
    pub async fn bind(address: SocketAddr) -> Result<Self> {
        let listener =
            TcpListener::bind(address).await.map_err(Error::system("binding the streaming server"))?;
        let address = listener.local_addr().map_err(Error::system("binding the streaming server"))?;
        Ok(Self { address, listener: Mutex::new(Some(listener)), offered: Mutex::default() })
    }

    /// Issues a single-use URL for a session, valid for [`STREAM_TOKEN_TTL`].
    pub fn offer(&self, session: Session) -> Result<String> {
        let mut offered = self.offered.lock();
        let now = Instant::now();
        offered.retain(|_, (_, since)| now - *since < STREAM_TOKEN_TTL);
        if offered.len() >= STREAM_TOKENS_MAX {
            return Err(Error::State("too many pending exec, attach or port-forward requests".into()));
        }
        let token = uuid::Uuid::new_v4().simple().to_string();
        let url = format!("http://{}/{}/{token}", self.address, session.path());
        offered.insert(token, (session, now));
        Ok(url)
    }

    /// Consumes the token in a request path, and returns its session if it is still valid.
    fn take(&self, path: &str) -> Option<Session> {
        let (kind, token) = path.trim_start_matches('/').split_once('/')?;
        let (session, since) = self.offered.lock().remove(token)?;
        (session.path() == kind && since.elapsed() < STREAM_TOKEN_TTL).then_some(session)
    }
}

/// Serves streaming requests until `shutdown` is canceled, which also ends all sessions.
pub(crate) async fn serve(backend: Arc<dyn Backend>, shutdown: CancellationToken) {
    let Some(socket) = backend.streaming().listener.lock().take() else { return };
    let listener = Listener::new(socket, Limits::evicting(STREAM_CONNECTIONS_MAX));
    let serve =
        |client: listener::Connection<_>| http::connection(backend.clone(), client.stream, shutdown.clone());
    listener.serve(shutdown.cancelled(), serve).await;
}
