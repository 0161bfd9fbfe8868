//! Pure functions that validate browser request headers and filter forwarded headers in both directions.

use api::{Reason, Status};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, header, uri::Authority};

use crate::sessions::Secrets;

/// The `__Host-` prefix makes browsers reject the cookie from a sibling domain or over plain HTTP.
const COOKIE: &str = "__Host-kontiki";
const SESSION: &str = "x-kontiki-session";
/// Prefix of the WebSocket subprotocol that carries the session token. Browsers cannot set headers on a
/// WebSocket.
const SESSION_PROTOCOL: &str = "session.kontiki.io.";

/// The content security policy for static files.
const PAGE_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
                           font-src 'self'; connect-src 'self'; manifest-src 'self'; base-uri 'none'; form-action 'none'; \
                           frame-ancestors 'none'";
/// The content security policy for all responses other than static files.
const DATA_POLICY: &str = "sandbox; default-src 'none'; frame-ancestors 'none'";

/// Request headers forwarded to the API server. Excludes impersonation headers and session secrets.
const TO_SERVER: [HeaderName; 5] = [
    header::ACCEPT,
    header::ACCEPT_ENCODING,
    header::CONTENT_LENGTH,
    header::CONTENT_TYPE,
    header::IF_NONE_MATCH,
];
/// The response headers that are forwarded to the browser. `Set-Cookie` and `Location` are excluded, so that
/// an aggregated API server cannot set a cookie or redirect the browser.
const TO_BROWSER: [&str; 6] =
    ["audit-id", "content-encoding", "content-length", "etag", "retry-after", "warning"];
/// WebSocket handshake headers, forwarded in both directions.
const WEBSOCKET_HEADERS: [HeaderName; 5] = [
    header::CONNECTION,
    header::UPGRADE,
    header::SEC_WEBSOCKET_ACCEPT,
    header::SEC_WEBSOCKET_KEY,
    header::SEC_WEBSOCKET_VERSION,
];
/// Media types that browsers never execute. All others are replaced with `application/octet-stream`.
const INERT: [&str; 4] = ["application/json", "application/x-ndjson", "application/yaml", "text/plain"];

/// Returns the origin that a request was sent to. Rejects hosts other than the server's names, to prevent DNS
/// rebinding.
pub(crate) fn own_origin<B>(request: &Request<B>, has_name: impl Fn(&str) -> bool) -> Result<String, Status> {
    let host = request.headers().get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let authority = request.uri().authority().cloned().or(host).filter(|named| !named.as_str().contains('@'));
    match authority.filter(|named| has_name(named.host().trim_matches(['[', ']']))) {
        Some(authority) => Ok(format!("https://{authority}")),
        None => {
            Err(forbidden("the server certificate does not include this host name: add it with --tls-san"))
        }
    }
}

/// Rejects cross-origin requests. Browsers send `Origin` with all mutating requests and WebSocket handshakes.
pub(crate) fn check_origin<B>(request: &Request<B>, own: &str) -> Result<(), Status> {
    let headers = request.headers();
    let is_read =
        matches!(*request.method(), Method::GET | Method::HEAD) && !headers.contains_key(header::UPGRADE);
    let is_own = headers.get(header::ORIGIN).map_or(is_read, |origin| origin == own)
        && headers.get("sec-fetch-site").is_none_or(|site| site == "same-origin");
    if is_own { Ok(()) } else { Err(forbidden("cross-origin requests are not allowed")) }
}

/// The console's cookie.
pub(crate) fn cookie(headers: &HeaderMap) -> Option<&str> {
    items(headers, header::COOKIE, b';').find_map(|pair| pair.strip_prefix(COOKIE)?.strip_prefix('='))
}

/// Builds the `Set-Cookie` value, which expires after the maximum session lifetime.
pub(crate) fn set_cookie(value: &str) -> Result<HeaderValue, Status> {
    let age = crate::limits::SESSION_LIFETIME.as_secs();
    let text = format!("{COOKIE}={value}; Path=/; Max-Age={age}; Secure; HttpOnly; SameSite=Strict");
    HeaderValue::try_from(text).map_err(Status::internal)
}

/// Returns the session token and cookie if the request has both. The cookie alone is not enough: browsers
/// send cookies to every port on a host, so a pod behind a node port may have received the cookie.
pub(crate) fn secrets(headers: &HeaderMap) -> Option<Secrets> {
    let in_header = headers.get(SESSION).and_then(|token| token.to_str().ok());
    let token =
        in_header.or_else(|| protocols(headers).find_map(|name| name.strip_prefix(SESSION_PROTOCOL)))?;
    Some(Secrets { token: token.to_owned(), cookie: cookie(headers)?.to_owned() })
}

/// Returns the request headers to forward to the API server.
pub(crate) fn to_server(headers: &HeaderMap) -> HeaderMap {
    let is_websocket =
        headers.get(header::UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"));
    let mut passed = filter_headers(headers, |name| {
        TO_SERVER.contains(name) || is_websocket && WEBSOCKET_HEADERS.contains(name)
    });
    let offered: Vec<&str> = protocols(headers).filter(|name| !name.starts_with(SESSION_PROTOCOL)).collect();
    if let (true, false, Ok(offered)) =
        (is_websocket, offered.is_empty(), HeaderValue::try_from(offered.join(", ")))
    {
        passed.insert(header::SEC_WEBSOCKET_PROTOCOL, offered);
    }
    // The user agent appears in the audit log and in `managedFields`.
    passed.insert(header::USER_AGENT, HeaderValue::from_static("kontiki-console"));
    passed
}

/// Returns the API server response headers to forward to the browser.
pub(crate) fn to_browser(headers: &HeaderMap, is_upgrade: bool) -> HeaderMap {
    let of_upgrade =
        |name: &HeaderName| WEBSOCKET_HEADERS.contains(name) || name == header::SEC_WEBSOCKET_PROTOCOL;
    let mut passed =
        filter_headers(headers, |name| TO_BROWSER.contains(&name.as_str()) || is_upgrade && of_upgrade(name));
    let media = items(headers, header::CONTENT_TYPE, b';').next();
    let media = INERT.into_iter().find(|inert| media == Some(*inert)).unwrap_or("application/octet-stream");
    passed.insert(header::CONTENT_TYPE, HeaderValue::from_static(media));
    passed
}

/// Adds security headers to a response. Only static files may run scripts or be cached.
pub(crate) fn protect(headers: &mut HeaderMap, is_file: bool) {
    for (name, value) in [
        ("content-security-policy", if is_file { PAGE_POLICY } else { DATA_POLICY }),
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
        // With `no-referrer`, a browser may send `Origin: null` on same-origin write requests.
        ("referrer-policy", "same-origin"),
        ("x-content-type-options", "nosniff"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    if !is_file {
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
}

/// Splits all values of a header at `separator`, skipping items that are not valid UTF-8.
pub(crate) fn items(headers: &HeaderMap, name: HeaderName, separator: u8) -> impl Iterator<Item = &str> {
    let all = headers
        .get_all(name)
        .into_iter()
        .flat_map(move |value| value.as_bytes().split(move |byte| *byte == separator));
    all.filter_map(|item| std::str::from_utf8(item).ok()).map(str::trim)
}

fn protocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    items(headers, header::SEC_WEBSOCKET_PROTOCOL, b',')
}

fn filter_headers(headers: &HeaderMap, passes: impl Fn(&HeaderName) -> bool) -> HeaderMap {
    headers
        .iter()
        .filter(|(name, _)| passes(name))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

fn forbidden(why: &str) -> Status {
    Status::failure(Reason::Forbidden, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "https://a.example:7443";

    fn request(method: &str, headers: &[(&str, &str)]) -> Request<()> {
        let builder = Request::builder().method(method).uri("/api");
        headers.iter().fold(builder, |builder, (name, value)| builder.header(*name, *value)).body(()).unwrap()
    }

    fn names(headers: &HeaderMap) -> Vec<&str> {
        let mut names: Vec<&str> = headers.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        names
    }

    #[test]
    fn the_host_must_match_the_certificate() {
        let origin = |host| {
            own_origin(&request("GET", &[("host", host)]), |name| ["a.example", "::1"].contains(&name))
        };
        assert_eq!(origin("a.example:7443").unwrap(), OWN);
        assert_eq!(origin("[::1]:1").unwrap(), "https://[::1]:1");
        for wrong in ["evil.example:7443", "evil.example@a.example", ""] {
            assert!(origin(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn only_reads_may_leave_out_their_origin() {
        for (method, headers, is_allowed) in [
            ("GET", &[][..], true),
            ("POST", &[("origin", OWN)][..], true),
            ("POST", &[][..], false),
            ("GET", &[("upgrade", "websocket")][..], false),
            ("GET", &[("origin", "https://a.example:30080")][..], false),
            ("POST", &[("origin", "null")][..], false),
            ("GET", &[("sec-fetch-site", "same-site")][..], false),
        ] {
            assert_eq!(
                check_origin(&request(method, headers), OWN).is_ok(),
                is_allowed,
                "{method} {headers:?}"
            );
        }
    }

    #[test]
    fn the_server_sees_no_secret_and_no_impersonation() {
        let sent = request(
            "GET",
            &[
                ("cookie", "other=1; __Host-kontiki=c"),
                ("impersonate-user", "root"),
                ("authorization", "Bearer b"),
                ("x-forwarded-for", "10.0.0.1"),
                ("upgrade", "websocket"),
                ("sec-websocket-protocol", "v5.channel.k8s.io, session.kontiki.io.o.t"),
            ],
        );
        let Secrets { token, cookie } = secrets(sent.headers()).unwrap();
        assert_eq!((token.as_str(), cookie.as_str()), ("o.t", "c"));
        let passed = to_server(sent.headers());
        assert_eq!(names(&passed), ["sec-websocket-protocol", "upgrade", "user-agent"]);
        assert_eq!(passed["sec-websocket-protocol"], "v5.channel.k8s.io");
    }

    #[test]
    fn an_aggregated_server_cannot_send_a_page() {
        for (media, expected) in [
            ("application/json;g=apidiscovery.k8s.io", "application/json"),
            ("text/html", "application/octet-stream"),
            ("text/javascript", "application/octet-stream"),
            ("text/plain;a=b, text/html", "text/plain"),
        ] {
            let response =
                request("GET", &[("content-type", media), ("set-cookie", "a=b"), ("location", "/")]);
            let passed = to_browser(response.headers(), false);
            assert_eq!(names(&passed), ["content-type"]);
            assert_eq!(passed["content-type"], expected);
        }
    }
}
