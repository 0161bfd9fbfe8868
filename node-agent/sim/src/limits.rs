//! Every bound of this package, with unit, value and reason.

use std::time::Duration;

/// How long the containers of a Job's pod run unless it says: long enough to be seen running.
pub const JOB_RUN: Duration = Duration::from_secs(1);
/// How often the agent lists everything in the runtime. This runtime loses no events, so it finds only orphans.
pub const RELIST: Duration = Duration::from_secs(120);
/// Images that a machine remembers; with more it forgets the first by name. As many as a Node shows.
pub const IMAGES_MAX: usize = 50;
/// What every image is said to take, in bytes.
pub const IMAGE_BYTES: u64 = 10 << 20;
/// What a machine's disk is said to hold, in bytes.
pub const DISK_BYTES: u64 = 1 << 40;
