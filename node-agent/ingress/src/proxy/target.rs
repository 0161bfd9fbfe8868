//! Normalizes a request's host and path to the form used for both rule matching and forwarding.

use std::borrow::Cow;

use http::{HeaderValue, Uri, Version, header, request::Parts};
use routes::{
    path,
    table::{RequestHead, Rule, Table},
};

/// The host of a request.
pub struct Host {
    /// The authority as sent by the client, including the port.
    pub authority: HeaderValue,
    /// The lowercase host name, without port or trailing dot.
    pub name: String,
}

/// Reduces the request URI to its normalized path and query, and returns the host. Returns `None` if servers
/// could interpret the host or path in different ways.
pub fn normalize(head: &mut Parts) -> Option<Host> {
    let mut hosts = head.headers.get_all(header::HOST).iter();
    let (written, None) = (hosts.next(), hosts.next()) else { return None };
    let authority = match head.uri.authority() {
        Some(authority) => HeaderValue::from_str(authority.as_str()).ok()?,
        None => written.cloned().unwrap_or(HeaderValue::from_static("")),
    };
    if authority.is_empty() && head.version == Version::HTTP_11 {
        return None;
    }
    let name = host_name(authority.to_str().ok()?)?;
    match path::normalize(head.uri.path())? {
        Cow::Borrowed(_) if head.uri.authority().is_none() => {}
        path => {
            let query = head.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
            head.uri = Uri::try_from(format!("{path}{query}")).ok()?;
        }
    }
    // Health checks use HTTP/1.0 without a `Host` header. Many servers reject an empty host, so send the
    // placeholder `_`, as ingress-nginx does.
    let authority = if authority.is_empty() { HeaderValue::from_static("_") } else { authority };
    Some(Host { authority, name })
}

/// Restores repeated slashes in the request path, unless that path would match a rule other than `found`.
pub fn restore_slashes(head: &mut Parts, path: &str, host: &Host, table: &Table, found: &Rule) {
    let query = head.uri.query().unwrap_or_default();
    let request_head =
        RequestHead { host: &host.name, path, query, method: &head.method, headers: &head.headers };
    let query = head.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    if table.find(&request_head).is_some_and(|rule| std::ptr::eq(rule, found))
        && let Ok(uri) = Uri::try_from(format!("{path}{query}"))
    {
        head.uri = uri;
    }
}

fn host_name(authority: &str) -> Option<String> {
    let name = match authority.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|digit| digit.is_ascii_digit()) => name,
        _ => authority,
    };
    let is_valid = match name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None if name == "." || name.contains("..") => false,
        None => name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)),
    };
    is_valid.then(|| name.trim_end_matches('.').to_ascii_lowercase())
}

/// Whether a pod could interpret the path as matching a rule other than `found`.
pub fn is_ambiguous(table: &Table, request_head: &RequestHead<'_>, found: &Rule) -> bool {
    let is_same = |path: &String| {
        table.find(&RequestHead { path, ..*request_head }).is_some_and(|rule| std::ptr::eq(rule, found))
    };
    !path::alternative_interpretations(request_head.path).iter().all(is_same)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_normalized() {
        for (authority, expect) in [
            ("A.io:8080", Some("a.io")),
            ("a.io.", Some("a.io")),
            ("[::1]:80", Some("[::1]")),
            ("[::1]", Some("[::1]")),
            ("user@a.io", None),
            ("a.io:80:80", None),
            ("a.io/x", None),
            ("*.a.io", None),
        ] {
            assert_eq!(host_name(authority).as_deref(), expect, "{authority}");
        }
    }
}
