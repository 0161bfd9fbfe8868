//! HTTP response construction: bodies, content types, and the only mapping from [`Status`] to HTTP.

use std::{collections::BTreeSet, sync::Arc};

use api::{Reason, Status};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::{HeaderValue, StatusCode, header};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, BodyStream, StreamBody, combinators::UnsyncBoxBody};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::deadline::{Timed, expiring};

/// The error type of response bodies.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// The body type of all responses.
pub type Body = UnsyncBoxBody<Bytes, BoxError>;
/// An HTTP response with a boxed body.
pub type Response = http::Response<Body>;
/// The result of a handler.
pub type Reply = Result<Response, Status>;

/// `application/json`.
pub const JSON: &str = "application/json";
/// `application/yaml`.
pub const YAML: &str = "application/yaml";
/// `text/plain`.
pub const TEXT: &str = "text/plain; charset=utf-8";

/// Builds a response with a buffered body.
pub fn bytes(code: u16, content_type: &'static str, body: impl Into<Bytes>) -> Response {
    assemble(code, content_type, http_client::full(body.into()))
}

/// Builds a JSON response, or a 500 if serialization fails.
pub fn json(code: u16, value: &impl serde::Serialize) -> Response {
    match serde_json::to_vec(value) {
        Ok(mut body) => {
            body.push(b'\n');
            bytes(code, JSON, body)
        }
        Err(error) => status(&Status::internal(error)),
    }
}

/// Builds a plain text response.
pub fn text(code: u16, body: impl Into<Bytes>) -> Response {
    bytes(code, TEXT, body)
}

/// Builds a 200 response with a streaming body.
pub fn stream(
    content_type: &'static str,
    pieces: impl Stream<Item = Result<Bytes, BoxError>> + Send + 'static,
) -> Response {
    assemble(200, content_type, StreamBody::new(pieces.map(|piece| piece.map(Frame::data))).boxed_unsync())
}

/// Builds a response with an empty body.
pub fn empty(code: u16) -> Response {
    assemble(code, TEXT, Body::default())
}

/// Strips the body for a HEAD request, keeping its length. HTTP/2 would otherwise send the body.
pub fn only_head(response: Response) -> Response {
    let (mut parts, body) = response.into_parts();
    if let Some(length) = body.size_hint().exact() {
        parts.headers.entry(header::CONTENT_LENGTH).or_insert_with(|| length.into());
    }
    Response::from_parts(parts, Body::default())
}

/// Applies a deadline to a streaming response, which holds the concurrency permit until it ends or times
/// out. A buffered response is returned unchanged.
pub fn until(deadline: Instant, permit: impl Send + 'static, response: Response) -> Response {
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    response.map(|body| {
        let frames = expiring(deadline, permit, BodyStream::new(body), "the response has timed out".into());
        // `Timed` also wakes a reader that is waiting for the next frame.
        Timed::new(deadline, (), StreamBody::new(frames)).boxed_unsync()
    })
}

/// Keeps a permit for as long as an upgraded connection, such as an exec session, is open. The response
/// extensions and the task serving the connection each hold a clone.
#[derive(Clone, Default)]
pub struct UpgradeGuard(Arc<Mutex<Option<Box<dyn Send>>>>);

/// Keeps `permit` until the response's body is dropped, or its upgraded connection closes.
pub fn holding(mut response: Response, permit: impl Send + 'static) -> Response {
    if let Some(upgrade) = response.extensions_mut().remove::<UpgradeGuard>() {
        *upgrade.0.lock() = Some(Box::new(permit));
        return response;
    }
    response.map(|body| body.inspect_err(move |_| _ = &permit).boxed_unsync())
}

/// Returns the 405 status for a non-resource URL.
pub fn method_not_allowed() -> Status {
    Status::failure(
        Reason::MethodNotAllowed,
        "the server does not allow this method on the requested resource",
    )
}

/// Serializes a `Status` as JSON.
pub fn status_json(status: &Status) -> Vec<u8> {
    serde_json::to_vec(status).expect("a Status is made of strings and numbers")
}

/// Builds a response from a `Status`: an error, or a success without an object.
pub fn status(status: &Status) -> Response {
    let mut body = status_json(status);
    body.push(b'\n');
    let mut response = bytes(if status.code == 0 { 500 } else { status.code }, JSON, body);
    if let Some(seconds) = status.details.as_ref().and_then(|d| d.retry_after_seconds) {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    if status.code == 403 {
        // The message quotes the request, which a browser must not render.
        response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    }
    if status.code == 401 {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response
}

fn assemble(code: u16, content_type: &'static str, body: Body) -> Response {
    let mut response = http::Response::new(body);
    *response.status_mut() = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}

/// Adds RFC 7234 `Warning` headers: code 299, no agent, quoted text. Each text is sent once.
pub fn warn(response: &mut Response, warnings: &[String]) {
    use crate::limits::{WARNING_CHARS_TRUNCATED, WARNINGS_CHARS_MAX};
    let mut seen = BTreeSet::new();
    let warnings: Vec<_> = warnings.iter().filter(|text| !text.is_empty() && seen.insert(*text)).collect();
    let total: usize = warnings.iter().map(|warning| warning.chars().count()).sum();
    let chars_max = if total > WARNINGS_CHARS_MAX { WARNING_CHARS_TRUNCATED } else { total };
    let mut written = 0;
    for warning in warnings {
        if written >= WARNINGS_CHARS_MAX {
            break;
        }
        written += warning.chars().take(chars_max).count();
        let quoted: String = warning
            .chars()
            .filter(|c| !c.is_control())
            .take(chars_max)
            .flat_map(|c| if matches!(c, '"' | '\\') { vec!['\\', c] } else { vec![c] })
            .collect();
        if let Ok(value) = HeaderValue::from_bytes(format!("299 - \"{quoted}\"").as_bytes()) {
            response.headers_mut().append(header::WARNING, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_quoted() {
        let mut response = empty(200);
        warn(&mut response, &["unknown field \"a\\b\"\n".into()]);
        assert_eq!(response.headers()[header::WARNING], r#"299 - "unknown field \"a\\b\"""#);
    }

    #[test]
    fn warnings_are_cut_only_if_they_are_too_long_together() {
        for (count, chars, expected) in [(1, 4096, (1, 4096)), (2, 4096, (2, 256)), (100, 64, (64, 64))] {
            let mut response = empty(200);
            warn(&mut response, &Vec::from_iter((0..count).map(|n: usize| format!("{n:0chars$}"))));
            let headers = response.headers();
            let length = headers[header::WARNING].len() - r#"299 - """#.len();
            assert_eq!((headers.get_all(header::WARNING).iter().count(), length), expected);
        }
    }

    #[test]
    fn a_head_response_has_a_content_length() {
        let response = only_head(text(200, "hello"));
        assert_eq!(response.headers()[header::CONTENT_LENGTH], "5");
        assert!(response.body().is_end_stream());
    }

    #[test]
    fn too_many_requests_sets_retry_after() {
        let response = status(&Status::too_many_requests("slow down", 7));
        assert_eq!(
            (response.status().as_u16(), &response.headers()[header::RETRY_AFTER]),
            (429, &HeaderValue::from(7))
        );
    }

    #[tokio::test]
    async fn a_response_that_is_never_read_releases_its_permit_and_content_at_the_deadline() {
        let (permit, mut released) = tokio::sync::mpsc::channel::<()>(1);
        let frames = futures::stream::iter([permit.clone()]).map(|_| Ok::<_, BoxError>(Bytes::new()));
        let unread = until(Instant::now(), permit, stream(JSON, frames));
        assert!(tokio::time::timeout(crate::limits::REQUEST_TIMEOUT, released.recv()).await.is_ok());
        assert!(unread.into_body().collect().await.is_err());
    }

    #[test]
    fn a_warning_is_sent_once() {
        let mut response = empty(200);
        warn(&mut response, &["a".into(), String::new(), "a".into()]);
        assert_eq!(response.headers().get_all(header::WARNING).iter().count(), 1);
    }
}
