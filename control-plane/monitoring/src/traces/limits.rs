//! Limits for trace export.

use std::time::Duration;

/// Maximum queued spans. Further spans are dropped, so requests never block.
pub(super) const QUEUE_SPANS_MAX: usize = 4096;

/// Maximum spans per request to the collector.
pub(super) const BATCH_SPANS_MAX: usize = 512;

/// Time to wait for more spans after sending a partial batch.
pub(super) const BATCH_PAUSE: Duration = Duration::from_secs(1);

/// Timeout for a request to the collector. A failed batch is dropped.
pub(super) const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum characters per attribute value, since clients control paths and names.
pub(super) const ATTRIBUTE_CHARS_MAX: usize = 256;
