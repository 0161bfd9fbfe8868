//! Header filtering for requests proxied to pods, nodes and extension servers, and for their responses.

use http::{HeaderMap, HeaderName, HeaderValue, Request, header};

use crate::{context::Context, websocket::BEARER};

/// Headers that are never forwarded: credentials, and those that the outgoing request sets itself.
const NOT_FORWARDED: [HeaderName; 3] = [header::AUTHORIZATION, header::HOST, header::CONTENT_LENGTH];

/// The start of the console's session cookie. Browsers send a cookie to every port of its host.
const CONSOLE_COOKIE: &[u8] = b"__Host-kontiki=";

/// Hop-by-hop headers (RFC 9110, section 7.6.1).
const HOP_BY_HOP: [HeaderName; 9] = [
    header::CONNECTION,
    header::PROXY_AUTHENTICATE,
    header::PROXY_AUTHORIZATION,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
];

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");

/// Prefixes of headers that assert an identity. Underscores also match, because some servers treat them as
/// hyphens.
const IDENTITIES: [&[u8]; 2] = [b"impersonate-", b"x-remote-"];

fn is_identity(name: &HeaderName) -> bool {
    let name = name.as_str().as_bytes();
    let same = |(a, b): (&u8, &u8)| a == b || (*a == b'_' && *b == b'-');
    IDENTITIES.iter().any(|begin| name.len() >= begin.len() && name.iter().zip(*begin).all(same))
}

/// Copies the headers without hop-by-hop headers, including those listed in `Connection`.
fn without_connection(headers: &HeaderMap) -> HeaderMap {
    let named = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let named: Vec<&str> = named.flat_map(|value| value.split(',')).map(str::trim).collect();
    let goes_on = |name: &HeaderName| {
        !HOP_BY_HOP.contains(name) && !named.iter().any(|named| named.eq_ignore_ascii_case(name.as_str()))
    };
    let kept = headers.iter().filter(|(name, _)| goes_on(name));
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Returns the request headers to forward, plus `X-Forwarded-For` and `X-Forwarded-Uri`.
pub(crate) fn request_headers<B>(context: &Context, request: &Request<B>) -> HeaderMap {
    let mut headers = forwarded_headers(request.headers());
    if let Some(remote) = context.remote {
        let before = headers.get_all(FORWARDED_FOR).iter().filter_map(|value| value.to_str().ok());
        let all: Vec<String> = before.map(str::to_owned).chain([remote.to_string()]).collect();
        if let Ok(all) = HeaderValue::try_from(all.join(", ")) {
            headers.insert(FORWARDED_FOR, all);
        }
    }
    if let Ok(path) = HeaderValue::from_str(request.uri().path()) {
        headers.insert(FORWARDED_URI, path);
    }
    headers
}

fn forwarded_headers(headers: &HeaderMap) -> HeaderMap {
    let mut headers = without_connection(headers);
    NOT_FORWARDED.iter().for_each(|name| _ = headers.remove(name));
    let identities: Vec<HeaderName> = headers.keys().filter(|name| is_identity(name)).cloned().collect();
    identities.iter().for_each(|name| _ = headers.remove(name));
    let offered = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter();
    let kept: Vec<HeaderValue> = offered.filter_map(without_bearer).collect();
    headers.remove(header::SEC_WEBSOCKET_PROTOCOL);
    kept.into_iter().for_each(|value| _ = headers.append(header::SEC_WEBSOCKET_PROTOCOL, value));
    // HTTP/2 may split the cookies, but HTTP/1.1 allows only one header.
    let cookies =
        headers.get_all(header::COOKIE).iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b';'));
    let cookies: Vec<&[u8]> =
        cookies.map(<[u8]>::trim_ascii).filter(|cookie| !cookie.starts_with(CONSOLE_COOKIE)).collect();
    match HeaderValue::from_bytes(&cookies.join(b"; ".as_slice())).ok().filter(|joined| !joined.is_empty()) {
        Some(joined) => headers.insert(header::COOKIE, joined),
        None => headers.remove(header::COOKIE),
    };
    headers
}

/// Removes the bearer token from a list of WebSocket subprotocols.
fn without_bearer(value: &HeaderValue) -> Option<HeaderValue> {
    let offered = value.to_str().ok()?.split(',').map(str::trim);
    let kept: Vec<&str> = offered.filter(|p| !p.starts_with(BEARER)).collect();
    if kept.is_empty() { None } else { HeaderValue::from_str(&kept.join(", ")).ok() }
}

/// Returns the response headers to forward. CORS headers are removed, because this server sets the CORS
/// policy.
pub(crate) fn response_headers(headers: &HeaderMap) -> HeaderMap {
    let mut headers = without_connection(headers);
    for name in [
        header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        header::ACCESS_CONTROL_ALLOW_METHODS,
        header::ACCESS_CONTROL_ALLOW_ORIGIN,
    ] {
        headers.remove(name);
    }
    headers
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(all: &[(&'static str, &'static str)]) -> HeaderMap {
        let header = |(name, value): &(&'static str, &'static str)| {
            (HeaderName::from_static(name), HeaderValue::from_static(value))
        };
        all.iter().map(header).collect()
    }

    #[test]
    fn credentials_and_identity_headers_are_not_forwarded() {
        let sent = headers(&[
            ("authorization", "Bearer x"),
            ("cookie", "a=b; __Host-kontiki=x"),
            ("cookie", "c=d"),
            ("impersonate-user", "root"),
            ("x-remote-user", "root"),
            ("x_remote_group", "system:masters"),
            ("x-remote-extra-scope", "all"),
            ("x-remote", "no claim"),
            ("proxy-authorization", "Basic x"),
            ("connection", "Upgrade, X-Secret"),
            ("x-secret", "for this server only"),
            ("upgrade", "websocket"),
            ("te", "trailers"),
            ("accept", "text/html"),
            ("sec-websocket-protocol", "v5.channel.k8s.io, base64url.bearer.authorization.k8s.io.eA"),
        ]);
        let expected = headers(&[
            ("cookie", "a=b; c=d"),
            ("x-remote", "no claim"),
            ("accept", "text/html"),
            ("sec-websocket-protocol", "v5.channel.k8s.io"),
        ]);
        assert_eq!(forwarded_headers(&sent), expected);
    }

    #[test]
    fn hop_by_hop_and_cors_response_headers_are_removed() {
        let sent = headers(&[
            ("connection", "close"),
            ("transfer-encoding", "chunked"),
            ("access-control-allow-origin", "*"),
            ("content-type", "text/plain"),
        ]);
        assert_eq!(response_headers(&sent), headers(&[("content-type", "text/plain")]));
    }
}
