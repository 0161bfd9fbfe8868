//! The form of bootstrap tokens and of their Secrets. The API server believes them, a controller signs with them, and commands make them.

/// Where the Secrets are.
pub const NAMESPACE: &str = "kube-system";
/// Their type.
pub const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
/// Before the id in their names.
pub const SECRET_PREFIX: &str = "bootstrap-token-";
/// Characters of the public part of a token.
pub const ID_CHARS: usize = 6;
/// Characters of its secret part.
pub const SECRET_CHARS: usize = 16;
