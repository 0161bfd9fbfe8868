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
//! Clients use HTTP/1.1, except for [`begin_http2_exchange`] and a [`Client`] whose TLS configuration offers
//! `h2`. There are no redirects or proxies. The caller is responsible for request timeouts.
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

use bytes::{Bytes, BytesMut};
use futures::{FutureExt as _, TryFutureExt as _, TryStreamExt as _, future::BoxFuture};
use http_body_util::{BodyExt as _, Full, Limited, combinators::UnsyncBoxBody};

pub use connection::{
    Connection, Head, Response, Sender, Stream, begin_exchange, begin_http2_exchange, exchange, handshake,
};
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

/// Reads a whole body, and fails if it exceeds `bytes_max`. The future is boxed, because the compiler cannot
/// prove that a future holding a [`Body`] is `Send` for every lifetime.
pub fn read<B>(body: B, bytes_max: usize) -> BoxFuture<'static, Result<Bytes, BoxError>>
where
    B: hyper::body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    // Copy each frame, so that many tiny frames take no more memory than their data.
    let append = |mut whole: BytesMut, data: Bytes| {
        whole.extend_from_slice(&data);
        std::future::ready(Ok::<_, BoxError>(whole))
    };
    let frames = Limited::new(body, bytes_max).into_data_stream();
    frames.try_fold(BytesMut::new(), append).map_ok(BytesMut::freeze).boxed()
}
