//! The form of bootstrap tokens and of their Secrets. The API server believes them, a controller signs with them, and commands make them.

/// Where the Secrets are.
pub const NAMESPACE: &str = "kube-system";
/// Their type.
pub const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
/// Before the id in their names.
pub const SECRET_PREFIX: &str = "bootstrap-token-";
/// Label of a token that is not deleted when it expires, so that it works again after a wrong clock is corrected.
pub const RETAINED: &str = "kontiki.io/retain-expired";
/// Characters of the public part of a token.
pub const ID_CHARS: usize = 6;
/// Characters of its secret part.
pub const SECRET_CHARS: usize = 16;

/// Whether a text can be the public part of a token.
pub fn is_id(text: &str) -> bool {
    fits(text, ID_CHARS)
}

/// The id and the secret, if the text has the form of a bootstrap token.
pub fn split(token: &str) -> Option<(&str, &str)> {
    token.split_once('.').filter(|(id, secret)| is_id(id) && fits(secret, SECRET_CHARS))
}

fn fits(part: &str, length: usize) -> bool {
    part.len() == length && part.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
}
