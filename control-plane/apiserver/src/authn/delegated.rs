//! Options of delegated authentication. Their names are those of kube-apiserver's flags.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::limits;

/// A token webhook, and proxies that name the user in headers. By default there are none.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct Options {
    /// Kubeconfig of a webhook that gets a TokenReview for each token that the server does not know.
    pub token_webhook_config_file: Option<PathBuf>,
    /// The version of these reviews: `v1beta1`, as upstream by default, or `v1`.
    pub token_webhook_version: String,
    /// Seconds for which the webhook's answers are cached; 120.
    pub token_webhook_cache_ttl_s: u64,
    /// CA certificates of authenticating proxies, in PEM.
    pub requestheader_client_ca_file: Option<PathBuf>,
    /// Allowed common names in the proxies' client certificates; any when empty.
    pub requestheader_allowed_names: Vec<String>,
    /// Headers with the user's name, of which the first that is there counts; `X-Remote-User`.
    pub requestheader_username_headers: Vec<String>,
    /// The same for the user's UID; `X-Remote-Uid`.
    pub requestheader_uid_headers: Vec<String>,
    /// Headers with groups; `X-Remote-Group`.
    pub requestheader_group_headers: Vec<String>,
    /// Prefixes of the headers with the user's extra attributes; `X-Remote-Extra-`.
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
            requestheader_username_headers: vec!["X-Remote-User".into()],
            requestheader_uid_headers: vec!["X-Remote-Uid".into()],
            requestheader_group_headers: vec!["X-Remote-Group".into()],
            requestheader_extra_headers_prefix: vec!["X-Remote-Extra-".into()],
        }
    }
}
