//! Routing limits and defaults.

use std::time::Duration;

/// Default timeout for connecting to a backend, as in ingress-nginx.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Default timeout for a backend to start its response, as in ingress-nginx.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum timeout. Longer values are clamped, so that computing a deadline cannot overflow.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Default number of retries for a retry policy without `attempts`.
pub const RETRIES: usize = 2;

/// Maximum retries per request. Bounds load amplification.
pub const RETRIES_MAX: usize = 10;

/// Default delay before a retry, as in Envoy.
pub const RETRY_BACKOFF: Duration = Duration::from_millis(25);

/// Maximum URL length in bytes after variable expansion. A short template could otherwise repeat a long
/// header many times.
pub const URL_BYTES_MAX: usize = 64 * 1024;

/// Checking a host against this many bytes of a certificate counts as one copy of a rule.
pub const CERTIFICATE_CHECK_BYTES: usize = 4096;

/// Maximum variables in a URL template. Each can scan the whole query or all cookies of a request.
pub const URL_VARIABLES_MAX: usize = 32;

/// Maximum length of an Ingress annotation in bytes, other than a list of networks. Most values are copied
/// into each request or response.
pub const ANNOTATION_BYTES_MAX: usize = 8 * 1024;

/// Maximum names in `auth-response-headers`. The proxy accepts no more headers in a response.
pub const AUTHENTICATION_HEADERS_MAX: usize = 100;

/// Maximum length of an `Origin` header that is compared with each allowed origin. A DNS name has at most 253
/// bytes.
pub const ORIGIN_BYTES_MAX: usize = 320;

/// Maximum size of a compiled regex in bytes, which allows a few thousand automaton states. The limit is low
/// because every node compiles the regexes of all namespaces.
pub const REGEX_BYTES_MAX: usize = 128 * 1024;

/// Maximum length of a regex's source in bytes: twice the Gateway API's limit for a header value.
pub const REGEX_TEXT_BYTES_MAX: usize = 8 * 1024;

/// Fixed overhead per regex in bytes, in addition to its automaton.
pub const REGEX_BYTES_MIN: usize = 2 * 1024;

/// Maximum total regex size per Ingress or route, in bytes. Fits about a thousand typical regexes.
pub const REGEX_OBJECT_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Maximum total regex size per namespace, in bytes. Compiling this much takes less than a second.
pub const REGEX_NAMESPACE_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Maximum matching cost per request. Each regex that is tried costs its size times the length of its input.
/// The limit allows 100 typical regexes on a 5 KB path, and bounds matching to a few tenths of a second in
/// the worst case.
pub const MATCH_WORK_MAX: usize = 1 << 30;

/// The cost of each query string byte, which counts toward `MATCH_WORK_MAX`. It equals the size of one
/// regex automaton state.
pub const QUERY_BYTE_WORK: usize = 24;

/// Maximum rules that an Ingress or route can expand to across its hosts and listeners.
pub const RULES_MAX: usize = 32 * 1024;

/// Bytes of a rule's path and match conditions that count as one more rule toward [`RULES_MAX`], because each
/// host gets a copy of them.
pub const RULE_TEXT_BYTES: usize = 256;

/// Maximum copies of rules per namespace for additional hosts and listeners, counted as for [`RULES_MAX`].
pub const NAMESPACE_COPIES_MAX: usize = 8 * RULES_MAX;

/// Maximum endpoint addresses per namespace. An address counts once for each Service port in use.
pub const NAMESPACE_ENDPOINTS_MAX: usize = 1_000_000;

/// Maximum total size of a namespace's distinct lists of CA bundles, in bytes of PEM.
pub const NAMESPACE_CA_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Maximum `spec.tls` entries per Ingress. Every node watches each Secret.
pub const CERTIFICATES_MAX: usize = 512;

/// Maximum problems reported per Ingress. Every node records an event for each.
pub const FAULTS_MAX: usize = 32;

/// Maximum namespaces that one object shares its hosts with. Each adds a claim per host.
pub const GUESTS_MAX: usize = 32;

/// Maximum number of (host, other namespace) pairs for which one namespace may grant access. This is roughly
/// the capacity of the table that stores host ownership.
pub const SHARES_MAX: usize = 8 * 1024;

/// Maximum size of the namespace selector of a Gateway or listener: about 500 namespace names. A larger
/// selector matches nothing.
pub const SELECTOR_BYTES_MAX: usize = 16 * 1024;

/// Overhead charged for each key, operator and value of a namespace selector.
pub const SELECTOR_WORD_BYTES: usize = 20;
