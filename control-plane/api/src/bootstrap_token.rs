//! The format of bootstrap tokens and their Secrets. Shared by the API server's authenticator, the signing
//! controller and the CLI.

/// Namespace of bootstrap token Secrets.
pub const NAMESPACE: &str = "kube-system";
/// The `type` of bootstrap token Secrets.
pub const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
/// Name prefix of a bootstrap token Secret. The token ID follows it.
pub const SECRET_PREFIX: &str = "bootstrap-token-";
/// Label that prevents an expired token from being deleted. If the token only appears expired because the
/// clock is wrong, it works again once the clock is corrected.
pub const RETAINED: &str = "kontiki.io/retain-expired";
/// Length of the token ID, which is public.
pub const ID_CHARS: usize = 6;
/// Length of the token secret.
pub const SECRET_CHARS: usize = 16;

/// Whether `text` is a valid token ID.
pub fn is_id(text: &str) -> bool {
    fits(text, ID_CHARS)
}

/// Splits a bootstrap token into ID and secret, or returns `None` if it is malformed.
pub fn split(token: &str) -> Option<(&str, &str)> {
    token.split_once('.').filter(|(id, secret)| is_id(id) && fits(secret, SECRET_CHARS))
}

/// Parses the `expiration` of a token's Secret. Returns `None` unless it is an RFC 3339 timestamp.
pub fn expiration(text: &str) -> Option<jiff::Timestamp> {
    text.parse().ok().filter(|_| crate::schema::scalar::looks_like_rfc3339(text))
}

fn fits(part: &str, length: usize) -> bool {
    part.len() == length && part.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
}
