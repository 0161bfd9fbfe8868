//! Callbacks: TCP connections that a node agent opens to this server's API port on request, each for one
//! stream. A callback carries the same end-to-end TLS as a tunnel stream, but not inside the tunnel's TLS and
//! HTTP/2. It costs less per byte, and its data never queues in front of a webhook call.
//!
//! ```text
//! server                                            agent
//!   │ ── tunnel: CONNECT, kontiki-callback: TOKEN ──► │
//!   │ ◄─ tunnel: 200 ──────────────────────────────── │
//!   │ ◄─ new TCP connection: TOKEN ────────────────── │
//!   │ ── the same connection: TLS ClientHello ──────► │
//! ```
//!
//! The token only pairs a connection with its request. It is sent in the clear and authenticates neither end,
//! so the caller must verify the node's certificate, as on a direct connection.
//!
//! The `CONNECT` stream carries no data, but stays open until the server closes the callback. A callback
//! therefore counts toward the tunnel's stream limit, and ends when the tunnel breaks or its certificate
//! expires or is revoked.

use std::{collections::HashMap, io, sync::Arc};

use parking_lot::Mutex;
use tokio::{
    io::AsyncReadExt as _,
    net::TcpStream,
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
};

use crate::limits;

/// The first byte of a token. No TLS record or HTTP request starts with it.
const MARKER: u8 = b'k';
/// The length of a token: the marker and 128 random bits in hexadecimal.
const TOKEN_BYTES: usize = 33;

/// The callbacks that this server has requested.
pub struct Callbacks {
    by_token: Mutex<HashMap<Vec<u8>, oneshot::Sender<TcpStream>>>,
    permits: Arc<Semaphore>,
}

/// A callback that has not arrived yet. Dropping it invalidates its token.
pub(super) struct Expected<'a> {
    pub(super) token: String,
    pub(super) connection: oneshot::Receiver<TcpStream>,
    callbacks: &'a Callbacks,
}

impl Default for Callbacks {
    fn default() -> Self {
        Self { by_token: Mutex::default(), permits: Arc::new(Semaphore::new(limits::CALLBACKS_MAX)) }
    }
}

impl Callbacks {
    /// Passes a new connection to the request that expects it, or closes it if its token is unknown. Returns
    /// the unread connection if it is not a callback.
    pub async fn intercept(&self, mut stream: TcpStream) -> io::Result<Option<TcpStream>> {
        let mut token = [0; TOKEN_BYTES];
        stream.peek(&mut token[..1]).await?;
        if token[0] != MARKER {
            return Ok(Some(stream));
        }
        stream.read_exact(&mut token).await?;
        if let Some(request) = self.by_token.lock().remove(token.as_slice()) {
            _ = request.send(stream);
        }
        Ok(None)
    }

    /// Counts a callback as open, or returns `None` at [`limits::CALLBACKS_MAX`].
    pub(super) fn try_acquire(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }

    /// Issues a token for one connection.
    pub(super) fn expect(&self) -> Expected<'_> {
        let token = format!("{}{:032x}", char::from(MARKER), rand::random::<u128>());
        let (sender, connection) = oneshot::channel();
        self.by_token.lock().insert(token.clone().into_bytes(), sender);
        Expected { token, connection, callbacks: self }
    }
}

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        self.callbacks.by_token.lock().remove(self.token.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncWriteExt as _, net::TcpListener};

    use super::*;

    #[tokio::test]
    async fn a_token_admits_one_connection_while_its_request_waits() {
        let (callbacks, listener) = (Callbacks::default(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let (mut waiting, abandoned) = (callbacks.expect(), callbacks.expect().token.clone());
        assert_eq!(callbacks.by_token.lock().len(), 1);
        let (guessed, token) = (format!("k{:032x}", 0), waiting.token.clone());
        for (sent, outcome) in [
            ("\x16\x03\x01", "served"),
            (&guessed, "closed"),
            (&abandoned, "closed"),
            (&token, "delivered"),
            (&token, "closed"),
        ] {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            client.write_all(sent.as_bytes()).await.unwrap();
            let served = callbacks.intercept(listener.accept().await.unwrap().0).await.unwrap();
            assert_eq!(served.is_some(), outcome == "served", "{sent}");
            assert_eq!(waiting.connection.try_recv().is_ok(), outcome == "delivered", "{sent}");
        }
    }
}
