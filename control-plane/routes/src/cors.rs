//! Cross-origin resource sharing (CORS), as defined by the Fetch standard.

use http::{HeaderMap, HeaderName, HeaderValue, Method, header};

use crate::limits;

/// A CORS policy. In each list, `*` matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cors {
    /// The allowed origins, such as `https://example.com` or `https://*.example.com:8443`.
    pub origins: Vec<String>,
    /// The allowed methods.
    pub methods: Vec<String>,
    /// The allowed request headers.
    pub headers: Vec<String>,
    /// The exposed response headers.
    pub exposed: Vec<String>,
    /// Whether credentials, such as cookies, are allowed.
    pub allows_credentials: bool,
    /// How long a browser may cache a preflight response, in seconds.
    pub max_age_seconds: u64,
    /// Whether the rules of ingress-nginx apply: a wildcard matches one label, `*` is sent literally, every
    /// `OPTIONS` request is a preflight, and all responses carry all headers.
    pub follows_nginx: bool,
}

/// Returns whether a request is a CORS preflight.
fn is_preflight(method: &Method, headers: &HeaderMap) -> bool {
    method == Method::OPTIONS
        && headers.contains_key(header::ORIGIN)
        && headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

impl Cors {
    /// Returns whether the proxy responds to a request without a backend.
    pub fn handles(&self, method: &Method, headers: &HeaderMap) -> bool {
        is_preflight(method, headers)
            || self.follows_nginx && method == Method::OPTIONS && self.allowed_origin(headers).is_some()
    }

    /// Returns the value of `Access-Control-Allow-Origin`, if the request's origin is allowed.
    fn allowed_origin(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        if self.follows_nginx && self.origins.iter().any(|allowed| allowed == "*") {
            return Some(HeaderValue::from_static("*"));
        }
        let value = headers.get(header::ORIGIN)?;
        let (origin, dots) = (value.to_str().ok()?, |text: &str| text.matches('.').count());
        let allows = |allowed: &String| {
            includes(allowed, origin) && (!self.follows_nginx || dots(allowed) == dots(origin))
        };
        self.origins.iter().any(allows).then(|| value.clone())
    }

    /// Returns the CORS response headers for a request. Empty if its origin is not allowed.
    pub fn grant(&self, method: &Method, request_headers: &HeaderMap) -> HeaderMap {
        let mut granted = HeaderMap::new();
        let Some(origin) = self.allowed_origin(request_headers) else { return granted };
        let mut put =
            |name: HeaderName, value: Option<HeaderValue>| granted.extend(value.map(|value| (name, value)));
        put(header::ACCESS_CONTROL_ALLOW_ORIGIN, Some(origin));
        put(
            header::ACCESS_CONTROL_ALLOW_CREDENTIALS,
            self.allows_credentials.then(|| HeaderValue::from_static("true")),
        );
        put(header::ACCESS_CONTROL_EXPOSE_HEADERS, join_header_values(&self.exposed));
        if self.follows_nginx || is_preflight(method, request_headers) {
            // With credentials, browsers treat `*` literally, so echo the requested values.
            let list =
                |allowed: &[String], request_header: HeaderName| match allowed.iter().any(|one| one == "*") {
                    true => request_headers.get(request_header).cloned(),
                    false => join_header_values(allowed),
                };
            put(
                header::ACCESS_CONTROL_ALLOW_METHODS,
                list(&self.methods, header::ACCESS_CONTROL_REQUEST_METHOD),
            );
            put(
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                list(&self.headers, header::ACCESS_CONTROL_REQUEST_HEADERS),
            );
            put(header::ACCESS_CONTROL_MAX_AGE, Some(self.max_age_seconds.into()));
        }
        granted
    }
}

/// Adds the CORS headers to a response, replacing the backend's.
pub fn apply(granted: HeaderMap, response: &mut HeaderMap) {
    response.remove(header::ACCESS_CONTROL_ALLOW_ORIGIN);
    response.remove(header::ACCESS_CONTROL_ALLOW_CREDENTIALS);
    response.extend(granted);
    response.append(header::VARY, HeaderValue::from_static("Origin"));
}

fn join_header_values(list: &[String]) -> Option<HeaderValue> {
    HeaderValue::try_from(list.join(", ")).ok().filter(|value| !value.is_empty())
}

fn includes(allowed: &str, origin: &str) -> bool {
    if allowed == "*" || allowed == "null" && origin == "null" {
        return true;
    }
    if origin.len() > limits::ORIGIN_BYTES_MAX {
        return false;
    }
    let (allowed, origin) = (allowed.to_ascii_lowercase(), origin.to_ascii_lowercase());
    let (Some((scheme, host, port)), Some(origin)) = (parts(&allowed), parts(&origin)) else { return false };
    let is_below = |end: &str| origin.1.len() > end.len() && origin.1.ends_with(end);
    (scheme, port) == (origin.0, origin.2) && host.strip_prefix('*').map_or(host == origin.1, is_below)
}

/// Scheme, host and port of an origin.
fn parts(origin: &str) -> Option<(&str, &str, u16)> {
    let (scheme, rest) = origin.split_once("://").filter(|(_, rest)| !rest.contains(['/', '@', '?', '#']))?;
    match rest.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
        Some((host, port)) => Some((scheme, host, port.parse().ok()?)),
        None => Some((scheme, rest, if scheme == "https" { 443 } else { 80 })),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_compared_by_scheme_host_and_port() {
        for (allowed, origin, expect) in [
            ("*", "https://a.io:123", true),
            ("https://a.io", "https://a.io", true),
            ("https://a.io:443", "https://A.io", true),
            ("https://a.io", "http://a.io", false),
            ("https://a.io", "https://a.io:8443", false),
            ("https://a.io", "https://a.io.evil.io", false),
            ("https://*.a.io", "https://x.y.a.io", true),
            ("https://*.a.io", "https://a.io", false),
            ("https://*.a.io", "https://evila.io", false),
            ("https://*.a.io", "https://evil.io/.a.io", false),
            ("https://*", "https://b.io", true),
            ("https://a.io", "null", false),
        ] {
            assert_eq!(includes(allowed, origin), expect, "{allowed} {origin}");
        }
    }

    #[test]
    fn an_oversized_origin_is_not_compared() {
        let matches = |length| includes("https://*:8443", &format!("https://{}:8443", "a".repeat(length)));
        assert_eq!([253, limits::ORIGIN_BYTES_MAX].map(matches), [true, false]);
    }

    #[test]
    fn preflight_returns_allowed_lists_or_echoes_the_request() {
        let list = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let cors = Cors {
            origins: list("https://a.io"),
            methods: list("GET PUT"),
            headers: list("*"),
            max_age_seconds: 5,
            ..Cors::default()
        };
        let grant = |method: Method, origin: &'static str| {
            let request_headers = crate::fixtures::headers(&[
                ("origin", origin),
                ("access-control-request-method", "PUT"),
                ("access-control-request-headers", "x-one"),
            ]);
            let granted = cors.grant(&method, &request_headers);
            granted.values().map(|value| value.to_str().unwrap().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(grant(Method::OPTIONS, "https://a.io"), ["https://a.io", "GET, PUT", "x-one", "5"]);
        assert_eq!(grant(Method::GET, "https://a.io"), ["https://a.io"]);
        assert!(grant(Method::OPTIONS, "https://b.io").is_empty());
    }
}
