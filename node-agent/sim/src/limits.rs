//! Limits and defaults of the simulation.

use std::time::Duration;

/// Default run time of a Job pod's containers. Long enough to be observed as running.
pub const JOB_RUN: Duration = Duration::from_secs(1);
/// Interval between runtime relists. The simulated runtime loses no events, so a relist only finds orphans.
pub const RELIST: Duration = Duration::from_secs(120);
/// Maximum images per machine, matching the limit in Node status. When full, the first image by name is
/// evicted.
pub const IMAGES_MAX: usize = 50;
/// Reported size of every image, in bytes.
pub const IMAGE_BYTES: u64 = 10 << 20;
/// Reported disk capacity, in bytes.
pub const DISK_BYTES: u64 = 1 << 40;
