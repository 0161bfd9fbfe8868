//! ingress-nginx canaries: a second Ingress for the same host and path receives a share of the requests.

use http::{HeaderMap, HeaderName};

use crate::{affinity::cookie, backends::Fraction, pattern::Work, table::Text};

/// Selects the requests for a canary. The order of precedence is session, header, cookie, weight.
#[derive(Clone, Debug)]
pub struct Canary {
    /// A header whose value `always` or `never` selects or bypasses the canary.
    pub header: Option<HeaderName>,
    /// The header value to match instead of `always`.
    pub header_value: Option<Text>,
    /// A cookie whose value `always` or `never` selects or bypasses the canary.
    pub cookie: Option<String>,
    /// The fraction of requests sent to the canary when neither the header nor the cookie decides.
    pub weight: Fraction,
}

impl Canary {
    /// Returns whether the header or cookie selects the canary, or `None` if neither decides.
    pub(crate) fn is_requested(&self, headers: &HeaderMap) -> Option<bool> {
        let word = |word: &str| match word {
            "always" => Some(true),
            "never" => Some(false),
            _ => None,
        };
        let header = self.header.as_ref().and_then(|name| headers.get(name)?.to_str().ok());
        let by_header = header.and_then(|value| match &self.header_value {
            Some(wanted) => wanted.matches(value, &Work::default()).then_some(true),
            None => word(value),
        });
        by_header.or_else(|| word(cookie(headers, self.cookie.as_ref()?)?))
    }
}
