//! Connects the agent's server to other components in its process, so that streams cross no loopback socket.

use std::sync::Arc;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use http_client::Stream;
use hyper::body::Incoming;
use tokio::sync::{Mutex, mpsc};

use crate::limits;

/// Serves an upgrade request for a streaming URL of a container runtime in this process.
pub type StreamHandler = Arc<dyn Fn(Request<Incoming>) -> Response<Full<Bytes>> + Send + Sync>;

/// A queue of connections for the agent's server, which authenticates and limits them like connections from
/// the loopback address. Clones share the queue, so it outlives a restart of the agent.
#[derive(Clone)]
pub struct LocalListener {
    sender: mpsc::Sender<Box<dyn Stream>>,
    receiver: Arc<Mutex<mpsc::Receiver<Box<dyn Stream>>>>,
}

impl Default for LocalListener {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(limits::SERVER_LOCAL_BACKLOG_MAX);
        Self { sender, receiver: Arc::new(Mutex::new(receiver)) }
    }
}

impl LocalListener {
    /// Queues a connection before its TLS handshake. Closes it if the queue is full.
    pub fn push(&self, connection: Box<dyn Stream>) {
        _ = self.sender.try_send(connection);
    }

    /// Waits for the next connection. Cancel-safe.
    pub async fn accept(&self) -> Box<dyn Stream> {
        self.receiver.lock().await.recv().await.expect("the listener holds a sender")
    }
}
