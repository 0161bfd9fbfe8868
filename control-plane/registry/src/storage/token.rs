//! The continue token of a paginated list, in upstream's form: base64url of a small JSON document.

use api::Status;
use base64::Engine as _;
use serde::{Deserialize, Serialize};

const ENGINE: base64::engine::GeneralPurpose = base64::engine::general_purpose::URL_SAFE_NO_PAD;
const VERSION: &str = "meta.k8s.io/v1";

/// A continue token, which identifies the start of the next page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Token {
    v: String,
    /// Revision of the first page; -1 for the newest.
    #[serde(default)]
    pub(crate) rv: i64,
    /// The store key of the page's first object, without the resource's key prefix.
    pub(crate) start: String,
    /// The number of objects from `start` on, cached to avoid recounting on every page. A client that tampers
    /// with this value affects only the `remainingItemCount` in its own responses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) remaining: Option<usize>,
}

impl Token {
    /// Creates a token for the page that begins at `start` at revision `rv`.
    pub(crate) fn new(rv: i64, start: &str) -> Self {
        Self { v: VERSION.into(), rv, start: start.into(), remaining: None }
    }

    /// Sets the number of remaining objects.
    pub(crate) fn with_remaining(self, remaining: Option<usize>) -> Self {
        Self { remaining, ..self }
    }

    /// Encodes the token for the client.
    pub(crate) fn encode(&self) -> String {
        ENGINE.encode(serde_json::to_vec(self).expect("strings and numbers encode"))
    }

    /// Parses a client's continue token. Fails with 400 if it is invalid.
    pub(crate) fn parse(text: &str) -> Result<Self, Status> {
        let invalid = |why: &str| Status::bad_request(format!("continue key is not valid: {why}"));
        let bytes = ENGINE.decode(text.trim_end_matches('=')).map_err(|why| invalid(&why.to_string()))?;
        let token: Self = api::json::from_slice(&bytes).map_err(|why| invalid(&why.to_string()))?;
        if token.v != VERSION {
            return Err(invalid(&format!("server does not recognize this encoded version {:?}", token.v)));
        }
        if token.rv == 0 || token.rv < -1 {
            return Err(invalid("incorrect encoded start resourceVersion"));
        }
        // Only a whole segment is invalid: `a..b` is a valid name for a Role or an Event.
        if token.start.split('/').any(|segment| matches!(segment, "" | "..")) {
            return Err(invalid(&format!("{:?}", token.start)));
        }
        Ok(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_continues_at_any_valid_name() {
        for (start, is_valid) in [
            ("shop/a", true),
            ("shop/a..b", true),
            ("..a", true),
            ("", false),
            ("/a", false),
            ("../a", false),
            ("shop/../a", false),
        ] {
            assert_eq!(Token::parse(&Token::new(7, start).encode()).is_ok(), is_valid, "{start}");
        }
    }
}
