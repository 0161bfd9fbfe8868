//! The HTTP/2 configuration that all listeners share.

use std::time::Duration;

use http::HeaderMap;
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

/// Parses the `grpc-timeout` header: up to eight digits and a unit, as
/// [gRPC](https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md) specifies. A malformed value means
/// no timeout.
pub fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let is_number = (1..=8).contains(&digits.len()) && digits.bytes().all(|byte| byte.is_ascii_digit());
    let number = digits.parse().ok().filter(|_| is_number)?;
    match unit {
        "H" => Some(Duration::from_secs(number * 3600)),
        "M" => Some(Duration::from_secs(number * 60)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::io::AsyncWriteExt as _;

    use super::*;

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
        let builder = builder(TokioExecutor::new(), streams_max);
        let serving = builder.serve_connection(TokioIo::new(server), service);
        tokio::time::timeout(Duration::from_secs(1), serving).await.is_err()
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_may_cancel_all_its_requests_but_not_flood() {
        assert!(survives(Some(1000), 1000).await);
        assert!(!survives(Some(128), 1000).await);
        assert!(!survives(None, 5000).await);
    }

    #[test]
    fn the_timeout_of_a_client_is_read_in_every_unit() {
        let given = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-timeout", text.parse().unwrap());
            grpc_timeout(&headers)
        };
        let seconds = Duration::from_secs;
        assert_eq!(given("2H"), Some(seconds(7200)));
        assert_eq!(given("3M"), Some(seconds(180)));
        assert_eq!(given("99999999S"), Some(seconds(99_999_999)));
        assert_eq!(given("82m"), Some(Duration::from_millis(82)));
        assert_eq!(given("5u"), Some(Duration::from_micros(5)));
        assert_eq!(given("0n"), Some(Duration::ZERO));
        for nonsense in ["", "S", "1", "1s", "-1S", "+1S", "123456789S", "1 S", "1.5S"] {
            assert_eq!(given(nonsense), None, "{nonsense}");
        }
        assert_eq!(grpc_timeout(&HeaderMap::new()), None);
    }
}
