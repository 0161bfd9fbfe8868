//! Shared HTTP and TLS code, for the store, the control plane and the node agent.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! | use case | API |
//! |---|---|
//! | certificate verification | [`tls`] |
//! | many requests, over pooled connections | [`Client`] |
//! | one request on an existing connection, with a size-limited response | [`exchange`] |
//! | a streamed response or a connection upgrade | [`handshake`] |
//! | proxying or closing an upgraded connection | [`relay`] |
//! | the HTTP/2 configuration of a listener | [`server::builder`] |
//!
//! All clients use HTTP/1.1 without redirects or proxies. The caller is responsible for request timeouts.
//! Bodies and streams are boxed so that hyper's client is compiled once, in this crate.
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
pub mod relay;
pub mod server;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, combinators::UnsyncBoxBody};

pub use connection::{Connection, Response, Sender, Stream, exchange, handshake};
pub use pool::{Builder, Client, Dial};
pub use tls_verifier as tls;

/// An error that occurred while sending or reading a body.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The body of a request.
pub type Body = UnsyncBoxBody<Bytes, BoxError>;

/// Creates a request body from in-memory bytes.
pub fn full(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| -> BoxError { match never {} }).boxed_unsync()
}
