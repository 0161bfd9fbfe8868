//! What servers and nodes have in common when they are given an HTTP proxy.

use api::Cidrs;

/// The destinations that are reached directly: those that were given, this machine, and all inside the cluster.
pub(crate) fn exceptions(given: &[String], ranges: [Cidrs; 2], domain: &str) -> Vec<String> {
    let ranges = ranges[0].iter().chain(ranges[1].iter()).map(|range| range.to_string());
    let fixed = ["localhost", "127.0.0.0/8", "::1", "svc", domain].map(str::to_owned);
    given.iter().cloned().chain(fixed).chain(ranges).collect()
}

/// The message does not repeat the URL, because it may hold a password.
#[derive(Debug, thiserror::Error)]
#[error("the URL of a proxy must be http://[USER:PASSWORD@]HOST:PORT")]
pub(crate) struct InvalidUrl;

/// Refuses a URL that would be ignored.
pub(crate) fn check(url: Option<&str>) -> Result<(), InvalidUrl> {
    let is_usable = |url: &str| url.parse::<http::Uri>().is_ok_and(|url| url.scheme_str() == Some("http"));
    url.is_none_or(is_usable).then_some(()).ok_or(InvalidUrl)
}
