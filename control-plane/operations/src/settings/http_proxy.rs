//! HTTP proxy handling shared by servers and nodes.

use api::Cidrs;

/// Returns the destinations that bypass the proxy: the configured ones, loopback, and in-cluster names and
/// CIDRs.
pub fn exceptions(given: &[String], ranges: [Cidrs; 2], domain: &str) -> Vec<String> {
    let ranges = ranges[0].iter().chain(ranges[1].iter()).map(|range| range.to_string());
    let fixed = ["localhost", "127.0.0.0/8", "::1", "svc", domain].map(str::to_owned);
    given.iter().cloned().chain(fixed).chain(ranges).collect()
}

/// An invalid proxy URL. The message omits the URL, which may contain a password.
#[derive(Debug, thiserror::Error)]
#[error("the URL of a proxy must be http://[USER:PASSWORD@]HOST:PORT")]
pub struct InvalidUrl;

/// Rejects a proxy URL that would otherwise be silently ignored.
pub fn check(url: Option<&str>) -> Result<(), InvalidUrl> {
    let is_usable = |url: &str| url.parse::<http::Uri>().is_ok_and(|url| url.scheme_str() == Some("http"));
    url.is_none_or(is_usable).then_some(()).ok_or(InvalidUrl)
}
