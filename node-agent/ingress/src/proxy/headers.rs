//! Filters and sets forwarded headers. Client-supplied headers that describe a request's source, such as
//! `X-Forwarded-For`, are replaced with values observed by the node or a trusted proxy.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

use super::sender::Sender;
use crate::limits;

/// The header that names the scheme that the client used.
pub const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");

/// Hop-by-hop headers, which apply to a single connection.
const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "http2-settings",
    "keep-alive",
    "proxy-authenticate",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];

/// Headers that applications trust because only a proxy should set them. `Proxy` becomes `HTTP_PROXY` in CGI.
const PROXY_HEADERS: [&str; 7] = [
    "forwarded",
    "proxy",
    "x-auth-request-redirect",
    "x-real-ip",
    "x-rewrite-url",
    "x-scheme",
    "x-sent-from",
];
/// Name prefixes of other headers that only a proxy should set.
const PROXY_HEADER_PREFIXES: [&str; 3] = ["x-forwarded-", "x-original-", "ssl-client-"];

/// Returns the requested upgrade protocol, such as `websocket`. Excludes HTTP/2, because such a tunnel would
/// let the client bypass all rules and request any path from the pod.
pub fn upgrade_of(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocol = headers.get(header::UPGRADE)?;
    let name = protocol.to_str().ok()?.to_ascii_lowercase();
    (!name.contains("h2") && !name.contains("http")).then(|| protocol.clone())
}

/// Whether the body has a transfer coding besides `chunked`. The pod would not learn that it must decode it.
pub fn has_unknown_coding(headers: &HeaderMap) -> bool {
    headers
        .get_all(header::TRANSFER_ENCODING)
        .iter()
        .any(|coding| !coding.as_bytes().eq_ignore_ascii_case(b"chunked"))
}

/// Removes the response headers that name the pod's software or that address nginx itself.
pub fn hide_server(headers: &mut HeaderMap) {
    remove_where(headers, |name| name == "server" || name.starts_with("x-accel-"));
}

/// Whether the request is a gRPC call.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

fn connection_options(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    lines.flat_map(|value| value.split(',')).map(str::trim)
}

/// Removes hop-by-hop headers.
pub fn strip(headers: &mut HeaderMap) {
    let is_hop_by_hop = |name: &&HeaderName| HOP_BY_HOP.contains(&name.as_str());
    let mut names: Vec<HeaderName> = headers.keys().filter(is_hop_by_hop).cloned().collect();
    if names.is_empty() {
        return;
    }
    // `Transfer-Encoding` overrides the length, which would otherwise truncate the forwarded body.
    if names.contains(&header::TRANSFER_ENCODING) {
        names.push(header::CONTENT_LENGTH);
    }
    // gRPC servers require `TE: trailers`.
    let reads_trailers = headers.get(header::TE).is_some_and(|te| te == "trailers");
    names.extend(connection_options(headers).filter_map(|name| name.parse::<HeaderName>().ok()));
    names.iter().for_each(|name| drop(headers.remove(name)));
    if reads_trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
}

/// Removes a repeated `Content-Length`, and that of status 204. HTTP/1.1 clients tolerate both, but HTTP/2
/// clients do not. The response's parser has already rejected a body with conflicting lengths.
pub fn normalize_length(status: StatusCode, headers: &mut HeaderMap) {
    let Some(first) = headers.remove(header::CONTENT_LENGTH) else { return };
    let length = first.to_str().ok().and_then(|list| list.split(',').next()?.trim().parse::<u64>().ok());
    if let Some(length) = length.filter(|_| status != StatusCode::NO_CONTENT) {
        headers.insert(header::CONTENT_LENGTH, length.into());
    }
}

/// Removes the headers whose name matches the predicate. `_` is replaced by `-` before matching, because many
/// frameworks treat them as equivalent.
pub fn remove_where(headers: &mut HeaderMap, is_picked: impl Fn(&str) -> bool) {
    let is_picked = |name: &&HeaderName| match name.as_str() {
        name if name.contains('_') => is_picked(&name.replace('_', "-")),
        name => is_picked(name),
    };
    let names: Vec<HeaderName> = headers.keys().filter(is_picked).cloned().collect();
    names.iter().for_each(|name| drop(headers.remove(name)));
}

/// Rewrites a client's headers for forwarding to a backend.
pub fn forward(headers: &mut HeaderMap, client: &Sender, authority: &HeaderValue) {
    strip(headers);
    // The proxy sends `100 Continue` itself.
    headers.remove(header::EXPECT);
    let claimed = [
        (
            const { HeaderName::from_static("x-original-forwarded-for") },
            joined(headers, "x-forwarded-for", b", "),
        ),
        (
            const { HeaderName::from_static("x-original-forwarded-host") },
            joined(headers, "x-forwarded-host", b", "),
        ),
    ];
    remove_where(headers, |name| {
        PROXY_HEADERS.contains(&name) || PROXY_HEADER_PREFIXES.iter().any(|start| name.starts_with(start))
    });
    let scheme = HeaderValue::from_static(client.scheme());
    let seen = [
        (const { HeaderName::from_static("x-forwarded-for") }, &client.address_header),
        (const { HeaderName::from_static("x-real-ip") }, &client.address_header),
        (const { HeaderName::from_static("x-forwarded-host") }, authority),
        (const { HeaderName::from_static("x-forwarded-port") }, &client.port_header),
        (X_FORWARDED_PROTO, &scheme),
        (const { HeaderName::from_static("x-forwarded-scheme") }, &scheme),
        (const { HeaderName::from_static("x-scheme") }, &scheme),
        (header::HOST, authority),
    ];
    headers.reserve(seen.len());
    for (name, value) in seen {
        headers.insert(name, value.clone());
    }
    headers.extend(claimed.into_iter().filter_map(|(name, value)| Some((name, value?))));
    // HTTP/2 may send each cookie separately, but HTTP/1.1 servers expect a single header.
    if headers.get_all(header::COOKIE).iter().count() > 1
        && let Some(one) = joined(headers, "cookie", b"; ")
    {
        headers.insert(header::COOKIE, one);
    }
}

/// Adds `X-Request-ID` unless the client or a preceding proxy has set it, as in ingress-nginx.
pub fn add_request_id(headers: &mut HeaderMap) {
    let name = const { HeaderName::from_static("x-request-id") };
    if headers.get(&name).is_none_or(HeaderValue::is_empty) {
        let id = format!("{:032x}", rand::random::<u128>());
        headers.insert(name, HeaderValue::try_from(id).expect("digits are a header value"));
    }
}

/// Adds the default HSTS header of ingress-nginx, unless the pod has set one.
pub fn add_hsts(headers: &mut HeaderMap) {
    let a_year = HeaderValue::from_static("max-age=31536000; includeSubDomains");
    headers.entry(header::STRICT_TRANSPORT_SECURITY).or_insert(a_year);
}

/// Appends to `CDN-Loop` (RFC 8586) before forwarding to a DNS name, which may resolve back to this proxy.
/// Fails after too many hops.
pub fn count_loop(headers: &mut HeaderMap) -> Result<(), StatusCode> {
    let lines = headers.get_all("cdn-loop").iter();
    let names = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    if names.filter(|name| name.trim_ascii() == b"kontiki").count() >= limits::LOOPS_MAX {
        return Err(StatusCode::LOOP_DETECTED);
    }
    headers.append("cdn-loop", HeaderValue::from_static("kontiki"));
    Ok(())
}

/// Joins the values of a header. Returns `None` if it is absent.
fn joined(headers: &HeaderMap, name: &'static str, separator: &[u8]) -> Option<HeaderValue> {
    let values: Vec<&[u8]> = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
    if values.is_empty() { None } else { HeaderValue::from_bytes(&values.join(separator)).ok() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)))
            .collect()
    }

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let mut all =
            headers(&[("connection", "close, X-Own"), ("x-own", "1"), ("te", "trailers"), ("accept", "*/*")]);
        strip(&mut all);
        assert_eq!(all, headers(&[("te", "trailers"), ("accept", "*/*")]));
    }

    #[test]
    fn a_response_has_at_most_one_length() {
        let (once, list) = (("content-length", "5"), ("content-length", "5, 5"));
        for (status, given, expected) in [
            (StatusCode::OK, vec![once], vec![once]),
            (StatusCode::OK, vec![once, once], vec![once]),
            (StatusCode::OK, vec![list], vec![once]),
            (StatusCode::NO_CONTENT, vec![once], vec![]),
        ] {
            let mut all = headers(&given);
            normalize_length(status, &mut all);
            assert_eq!(all, headers(&expected), "{status} {given:?}");
        }
    }

    #[test]
    fn a_forwarding_loop_is_rejected() {
        let mut all = headers(&[("cdn-loop", "other, kontiki")]);
        assert_eq!(std::iter::from_fn(|| count_loop(&mut all).ok()).take(99).count(), limits::LOOPS_MAX - 1);
    }

    #[test]
    fn a_connection_does_not_change_to_http2() {
        let upgrade =
            |to| upgrade_of(&headers(&[("connection", "keep-alive, Upgrade"), ("upgrade", to)])).is_some();
        assert_eq!(
            ["websocket", "h2c", "websocket, H2C", "HTTP/2.0"].map(upgrade),
            [true, false, false, false]
        );
    }
}
