//! What a request asks for, in the one spelling that rules are compared with and pods get.

use std::borrow::Cow;

use http::{HeaderValue, Uri, header, request::Parts};
use routes::{
    path,
    table::{RequestHead, Rule, Table},
};

/// The host of a request.
pub struct Host {
    /// As the client wrote it, with the port.
    pub authority: HeaderValue,
    /// In lower case, without the port and without a dot at its end.
    pub name: String,
}

/// Leaves only the normalized path and the query in a request's URI, and answers its host. Nothing if servers could read
/// either in more than one way.
pub fn normalize(head: &mut Parts) -> Option<Host> {
    let mut hosts = head.headers.get_all(header::HOST).iter();
    let (written, None) = (hosts.next(), hosts.next()) else { return None };
    let authority = match head.uri.authority() {
        Some(authority) => HeaderValue::from_str(authority.as_str()).ok()?,
        None => written.cloned().unwrap_or(HeaderValue::from_static("")),
    };
    let name = host_name(authority.to_str().ok()?)?;
    match path::normalize(head.uri.path())? {
        Cow::Borrowed(_) if head.uri.authority().is_none() => {}
        path => {
            let query = head.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
            head.uri = Uri::try_from(format!("{path}{query}")).ok()?;
        }
    }
    // Health checks use HTTP/1.0 without a host. Many servers reject an empty one, so ingress-nginx sends this placeholder.
    let authority = if authority.is_empty() { HeaderValue::from_static("_") } else { authority };
    Some(Host { authority, name })
}

/// Gives a request its path with repeated slashes back, unless that would belong to another rule than `found`.
pub fn restore_slashes(head: &mut Parts, path: &str, host: &Host, table: &Table, found: &Rule) {
    let query = head.uri.query().unwrap_or_default();
    let asked = RequestHead { host: &host.name, path, query, method: &head.method, headers: &head.headers };
    let query = head.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    if table.find(&asked).is_some_and(|rule| std::ptr::eq(rule, found))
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
        None => name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)),
    };
    is_valid.then(|| name.trim_end_matches('.').to_ascii_lowercase())
}

/// Whether a pod may read the path as one that belongs to another rule than `found`.
pub fn is_ambiguous(table: &Table, asked: &RequestHead<'_>, found: &Rule) -> bool {
    let is_same = |path: &String| {
        table.find(&RequestHead { path, ..*asked }).is_some_and(|rule| std::ptr::eq(rule, found))
    };
    !path::other_readings(asked.path).iter().all(is_same)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_has_one_spelling() {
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
