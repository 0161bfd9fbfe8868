//! Response post-processing: pretty-prints JSON for human readers and compresses large bodies. Long-running
//! streams are not modified.

use std::io::Write;

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use futures::{FutureExt, StreamExt, stream};
use http::{HeaderMap, HeaderValue, header};
use http_body::Body as _;
use http_body_util::{BodyExt, StreamBody};

use crate::{
    context::Context,
    limits,
    query::Query,
    reply::{self, Response},
    rest::negotiate,
};

/// User agent prefixes of clients that show responses directly to a human.
const PRETTY_USER_AGENTS: [&str; 3] = ["curl", "Wget", "Mozilla/5.0"];

/// Path prefixes of documents that upstream never pretty-prints.
const VERBATIM_PATHS: [&str; 3] = ["/openapi", "/openid", "/.well-known"];

/// Pretty-prints and compresses a response where appropriate.
pub fn format_response(context: &Context, response: Response) -> Response {
    let path = &context.what.path;
    let is_plain = !response.headers().contains_key(header::CONTENT_ENCODING);
    let is_json = has(response.headers(), &header::CONTENT_TYPE, |media| media.starts_with(reply::JSON));
    let indent = is_json
        && is_plain
        && !VERBATIM_PATHS.iter().any(|raw| path.starts_with(raw))
        && wants_pretty(&context.headers, &context.query);
    let response = if indent { indent_json(response) } else { response };
    let reads_gzip = has(&context.headers, &header::ACCEPT_ENCODING, |all| {
        all.split(',').any(|encoding| encoding.trim() == "gzip")
    });
    let is_large =
        response.body().size_hint().exact().is_none_or(|bytes| bytes > limits::COMPRESSED_BYTES_MIN);
    if reads_gzip && is_large && is_plain { compress_body(response) } else { response }
}

fn has(headers: &HeaderMap, name: &header::HeaderName, test: impl Fn(&str) -> bool) -> bool {
    headers.get_all(name).iter().filter_map(|value| value.to_str().ok()).any(test)
}

/// Whether to pretty-print the response. As in kube-apiserver, this happens if the client requests it, and by
/// default for curl, Wget and browsers.
fn wants_pretty(headers: &HeaderMap, query: &Query) -> bool {
    if negotiate::parse_accept(headers).first().is_some_and(|range| range.parameter("pretty") == "1") {
        return true;
    }
    match query.get("pretty").unwrap_or_default() {
        "" => has(headers, &header::USER_AGENT, |agent| {
            PRETTY_USER_AGENTS.iter().any(|name| agent.starts_with(name))
        }),
        requested => matches!(requested, "1" | "t" | "T" | "true" | "TRUE" | "True"),
    }
}

/// Indents a JSON response. A buffered body is processed at once, so its length stays known; a streamed body
/// is processed per chunk.
fn indent_json(response: Response) -> Response {
    let (mut parts, body) = response.into_parts();
    parts.headers.remove(header::CONTENT_LENGTH);
    let (is_whole, mut indenter) = (body.size_hint().exact().is_some(), Indenter::default());
    let mut pieces =
        body.into_data_stream().map(move |piece| piece.map(|json| Bytes::from(indenter.put(&json))));
    if is_whole && let Some(Some(Ok(all))) = pieces.next().now_or_never() {
        return Response::from_parts(parts, http_client::full(all));
    }
    let frames = pieces.map(|piece| piece.map(http_body::Frame::data));
    Response::from_parts(parts, StreamBody::new(frames).boxed_unsync())
}

/// A streaming JSON indenter. Uses two spaces per level, preserves field order, and adds no trailing newline.
#[derive(Default)]
struct Indenter {
    depth: usize,
    /// Whether the last token was an opening bracket. Empty objects and arrays stay on one line.
    opened: bool,
    in_text: bool,
    escaped: bool,
}

impl Indenter {
    fn put(&mut self, json: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(json.len() * 2);
        for byte in json {
            if self.in_text {
                out.push(*byte);
                self.in_text = self.escaped || *byte != b'"';
                self.escaped = !self.escaped && *byte == b'\\';
            } else if !byte.is_ascii_whitespace() {
                self.put_outside_string(*byte, &mut out);
            }
        }
        out
    }

    fn put_outside_string(&mut self, byte: u8, out: &mut Vec<u8>) {
        let closes = matches!(byte, b'}' | b']');
        if closes && !self.opened {
            self.depth = self.depth.saturating_sub(1);
            self.line(out);
        } else if self.opened && !closes {
            self.depth += 1;
            self.line(out);
        }
        self.opened = matches!(byte, b'{' | b'[');
        self.in_text = byte == b'"';
        out.push(byte);
        match byte {
            b',' => self.line(out),
            b':' => out.push(b' '),
            _ => {}
        }
    }

    fn line(&self, out: &mut Vec<u8>) {
        out.push(b'\n');
        out.resize(out.len() + 2 * self.depth, b' ');
    }
}

/// Compresses a body while streaming it. The fastest gzip level achieves most of the possible savings.
fn compress_body(response: Response) -> Response {
    let (mut parts, body) = response.into_parts();
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    parts.headers.append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    let begin = Some((body.into_data_stream(), GzEncoder::new(Vec::new(), Compression::fast())));
    let pieces = stream::unfold(begin, |state| async move {
        let (mut body, mut encoder) = state?;
        loop {
            let piece = match body.next().await {
                Some(Ok(piece)) => piece,
                Some(Err(error)) => return Some((Err(error), None)),
                None => {
                    return Some((encoder.finish().map(Bytes::from).map_err(reply::BoxError::from), None));
                }
            };
            if let Err(error) = encoder.write_all(&piece) {
                return Some((Err(error.into()), None));
            }
            let ready = std::mem::take(encoder.get_mut());
            if !ready.is_empty() {
                return Some((Ok(Bytes::from(ready)), Some((body, encoder))));
            }
        }
    });
    let body = StreamBody::new(pieces.map(|piece| piece.map(http_body::Frame::data)));
    Response::from_parts(parts, body.boxed_unsync())
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn json_is_indented_as_go_does() {
        let text = r#"{"kind":"List","items":[],"a":{},"b":[1,{"c":"x, \"y\": {"}]}"#;
        let expect = "{\n  \"kind\": \"List\",\n  \"items\": [],\n  \"a\": {},\n  \"b\": [\n    1,\n    {\n      \"c\": \"x, \\\"y\\\": {\"\n    }\n  ]\n}";
        let text = format!("{text}\n");
        for cut in 0..text.len() {
            let (mut indenter, (begin, end)) = (Indenter::default(), text.as_bytes().split_at(cut));
            let got = [indenter.put(begin), indenter.put(end)].concat();
            assert_eq!(std::str::from_utf8(&got).unwrap(), expect);
        }
    }

    #[tokio::test]
    async fn indenting_keeps_buffered_bodies_sized_and_streams_unbuffered() {
        let whole = indent_json(reply::bytes(200, reply::JSON, r#"{"a":1}"#));
        assert_eq!(whole.body().size_hint().exact(), Some(12));
        let endless = stream::repeat_with(|| Ok(Bytes::from_static(b"[1,")));
        let mut body = indent_json(reply::stream(reply::JSON, endless)).into_body().into_data_stream();
        assert_eq!(body.next().await.unwrap().unwrap(), "[\n  1,\n  ");
    }

    #[test]
    fn pretty_printing_depends_on_the_user_agent() {
        let agent = |name: &str| HeaderMap::from_iter([(header::USER_AGENT, name.parse().unwrap())]);
        let table = [
            ("curl/8.1", "", true),
            ("Mozilla/5.0 (X11)", "", true),
            ("kubectl/v1.36", "", false),
            ("kubectl/v1.36", "pretty=true", true),
            ("kubectl/v1.36", "pretty=1", true),
            ("curl/8.1", "pretty=false", false),
            ("curl/8.1", "pretty=", true),
        ];
        for (name, query, expect) in table {
            assert_eq!(wants_pretty(&agent(name), &Query::parse(query)), expect, "{name} {query}");
        }
    }

    #[tokio::test]
    async fn compression_round_trips() {
        let text = "abc".repeat(100_000);
        let response = compress_body(reply::text(200, text.clone()));
        assert_eq!(response.headers()[header::CONTENT_ENCODING], "gzip");
        let body = response.into_body().collect().await.unwrap().to_bytes();
        assert!(body.len() < 10_000);
        let mut back = String::new();
        flate2::read::GzDecoder::new(&body[..]).read_to_string(&mut back).unwrap();
        assert_eq!(back, text);
    }
}
