//! The HTTP/2 configuration that all listeners share.

use hyper_util::{rt::TokioTimer, server::conn::auto::Builder};

pub use crate::limits::RESETS_PENDING_MAX;
use crate::limits::{RESETS_PENDING_MIN, RESETS_SENT_MAX};

/// Returns a connection builder that allows `streams_max` concurrent streams. The caller sets the buffer
/// sizes and timeouts for its traffic.
///
/// A busy server reads requests together with their cancellations. A client may therefore cancel as many
/// streams at once as it may open, up to [`RESETS_PENDING_MAX`]. More is a rapid reset attack
/// (CVE-2023-44487), which closes the connection.
pub fn builder<E>(executor: E, streams_max: Option<u32>) -> Builder<E> {
    let resets_max = (streams_max.unwrap_or(u32::MAX) as usize).clamp(RESETS_PENDING_MIN, RESETS_PENDING_MAX);
    let mut builder = Builder::new(executor);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(streams_max)
        .max_pending_accept_reset_streams(resets_max)
        .max_local_error_reset_streams(RESETS_SENT_MAX);
    builder
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, time::Duration};

    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::io::AsyncWriteExt as _;

    /// Whether a connection stays open if the server reads `count` requests and their cancellations at once.
    async fn survives(streams_max: Option<u32>, count: u32) -> bool {
        let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
            [&[0, 0, payload.len() as u8, kind, flags][..], &stream.to_be_bytes(), payload].concat()
        };
        let mut bytes = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(4, 0, 0, &[])].concat();
        for stream in (1..2 * count).step_by(2) {
            // HEADERS for `GET http://a/`, and RST_STREAM with CANCEL.
            bytes.extend(frame(1, 5, stream, b"\x82\x86\x84\x01\x01a"));
            bytes.extend(frame(3, 0, stream, &[0, 0, 0, 8]));
        }
        let (mut client, server) = tokio::io::duplex(1 << 20);
        client.write_all(&bytes).await.unwrap();
        let service =
            hyper::service::service_fn(|_| async { Ok::<_, Infallible>(http::Response::new(String::new())) });
        let builder = super::builder(TokioExecutor::new(), streams_max);
        let serving = builder.serve_connection(TokioIo::new(server), service);
        tokio::time::timeout(Duration::from_secs(1), serving).await.is_err()
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_may_cancel_all_its_requests_but_not_flood() {
        assert!(survives(Some(1000), 1000).await);
        assert!(!survives(Some(128), 1000).await);
        assert!(!survives(None, 5000).await);
    }
}
