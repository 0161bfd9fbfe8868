//! Delegated authentication options, named after the kube-apiserver flags.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::limits;

/// Configuration of the token webhook and authenticating proxies. Both are disabled by default.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct Options {
    /// Kubeconfig of a webhook that receives a TokenReview for each token that the server does not recognize.
    pub token_webhook_config_file: Option<PathBuf>,
    /// TokenReview API version: `v1beta1` (the default, as upstream) or `v1`.
    pub token_webhook_version: String,
    /// Seconds to cache webhook responses. Defaults to 120.
    pub token_webhook_cache_ttl_s: u64,
    /// CA certificates of authenticating proxies, in PEM.
    pub requestheader_client_ca_file: Option<PathBuf>,
    /// Allowed common names in the proxies' client certificates. An empty list allows any name.
    pub requestheader_allowed_names: Vec<String>,
    /// Headers to check for the user name; the first one present is used.
    /// If all four header lists are empty, `X-Remote-User` is used.
    pub requestheader_username_headers: Vec<String>,
    /// Headers to check for the user's UID; the first one present is used.
    /// If all four header lists are empty, `X-Remote-Uid` is used.
    pub requestheader_uid_headers: Vec<String>,
    /// Headers to check for groups.
    /// If all four header lists are empty, `X-Remote-Group` is used.
    pub requestheader_group_headers: Vec<String>,
    /// Header prefixes for the user's extra attributes.
    /// If all four header lists are empty, `X-Remote-Extra-` is used.
    pub requestheader_extra_headers_prefix: Vec<String>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            token_webhook_config_file: None,
            token_webhook_version: "v1beta1".into(),
            token_webhook_cache_ttl_s: limits::TOKEN_WEBHOOK_TTL_S,
            requestheader_client_ca_file: None,
            requestheader_allowed_names: Vec::new(),
            requestheader_username_headers: Vec::new(),
            requestheader_uid_headers: Vec::new(),
            requestheader_group_headers: Vec::new(),
            requestheader_extra_headers_prefix: Vec::new(),
        }
    }
}
