//! Outgoing HTTP and TLS, for the store, the control plane and the node agent.
//!
//! | what is needed | what to use |
//! |---|---|
//! | which servers are trusted | [`tls::Trust`] |
//! | many requests, over pooled connections | [`Client`] |
//! | one request on a connection of the caller's, with a bounded answer | [`exchange`] |
//! | a connection whose answer is streamed or upgraded | [`handshake`] |
//!
//! All of them speak HTTP/1.1, follow no redirect and use no proxy. The caller limits the time of a request. Bodies and
//! streams are boxed, so that hyper's client is compiled here and not again by each caller.
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use kontiki_http_client::{BoxError, Client, full, tls::Trust};
//!
//! # async fn example() -> Result<(), BoxError> {
//! let client = Client::builder(Arc::new(Trust::system().anonymous())).build();
//! let request = http::Request::get("https://example.com/").body(full(Default::default()))?;
//! println!("{}", client.request(request).await?.status());
//! # Ok(())
//! # }
//! ```

mod connection;
mod limits;
mod pool;
pub mod tls;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, combinators::UnsyncBoxBody};

pub use connection::{Answer, Connection, Sender, Stream, exchange, handshake};
pub use pool::{Builder, Client, Dial};

/// What can go wrong while a body is sent or read.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The body of a request.
pub type Body = UnsyncBoxBody<Bytes, BoxError>;

/// A body that is complete.
pub fn full(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| -> BoxError { match never {} }).boxed_unsync()
}
