//! Decoding limits. The JSON parser itself limits nesting to 128 levels.

/// Maximum number of unknown or duplicate fields reported. Keeps the response to a malicious request small.
pub const REPORTED_FIELDS_MAX: usize = 64;

/// Maximum number of validation errors reported per custom resource. Deduplicating errors takes quadratic
/// time, and a longer list would not help the user.
pub const CAUSES_MAX: usize = 1_000;

/// Maximum number of types in a CRD schema. Upstream limits the CRD's size (1.5 MiB) instead. A large real
/// CRD (Prometheus operator) has about 5,000.
pub const CUSTOM_TYPES_MAX: usize = 50_000;

/// Maximum nesting depth of a CRD schema, equal to the JSON parser's limit.
pub const CUSTOM_DEPTH_MAX: usize = 128;

/// Maximum number of non-empty JSON objects per document. Each needs only 7 bytes of input but about 700
/// bytes in memory. The largest real CRDs have about 20,000.
pub const DOCUMENT_OBJECTS_MAX: usize = 100_000;

/// Maximum total list items in a built-in object, or in a custom resource's metadata. A three-byte item can
/// grow to a kilobyte after defaulting, and every consumer of the object bears that cost.
pub const LIST_ITEMS_MAX: usize = 50_000;

/// Maximum nesting depth of an object. Managed fields add four levels, and a watch event or list adds two.
/// The total must stay below the JSON parser's limit of 128.
pub const OBJECT_DEPTH_MAX: usize = 110;

/// Maximum nesting depth of `metadata`, which contains the managed fields.
pub const METADATA_DEPTH_MAX: usize = 120;

/// Maximum JSON bytes that defaults add to a custom resource. Nested list defaults grow exponentially. The
/// limit exceeds the size of a stored object, so a write that reaches it is rejected as too large.
pub const DEFAULTED_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Maximum bytes of a key in a reported path. Every error below a key repeats it.
pub const REPORTED_KEY_BYTES_MAX: usize = 512;
