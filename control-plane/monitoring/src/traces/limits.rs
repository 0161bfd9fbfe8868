//! The bounds of the export of traces.

use std::time::Duration;

/// Spans that wait to be sent; further ones are dropped, and no request waits.
pub(super) const QUEUE_SPANS_MAX: usize = 4096;

/// Spans in one request to the collector.
pub(super) const BATCH_SPANS_MAX: usize = 512;

/// How long the spans of a batch that is not full are gathered.
pub(super) const BATCH_PAUSE: Duration = Duration::from_secs(1);

/// Longest wait for the collector. A batch that it does not take is dropped.
pub(super) const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Characters of an attribute. Clients choose paths and names.
pub(super) const ATTRIBUTE_CHARS_MAX: usize = 256;
