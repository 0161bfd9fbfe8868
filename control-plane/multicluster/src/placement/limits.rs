//! Every bound of placement, with unit, value and reason. The schemas repeat those that the API enforces.

use std::time::Duration;

/// Entries of `spec.objects`. Each costs an authorization check of 350,000 out of a policy's budget of 10,000,000.
pub(super) const SELECTORS_MAX: usize = 24;
/// Objects that one Placement copies: an application, not a namespace full of them.
pub(super) const OBJECTS_MAX: usize = 200;
/// Objects of one resource that the hub reads for a Placement's selectors, with those that controllers have made.
pub(super) const MATCHES_MAX: usize = 2 * OBJECTS_MAX;
/// Bytes of JSON in one Work, which the store must hold as one value.
pub(super) const WORK_BYTES_MAX: usize = 1 << 20;
/// Resources that a member remembers for one namespace, and lists in each pass.
pub(super) const RESOURCES_MAX: usize = 64;
/// Placements that one object records. They are 4 KiB of an annotation at most.
pub(super) const HOLDERS_MAX: usize = 64;
/// Characters of a message, also of one that a member wrote.
pub(super) const MESSAGE_CHARS_MAX: usize = 512;
/// How long changes are collected before a pass. It also bounds the work that a member's status updates can cause.
pub(super) const BATCH_DELAY: Duration = Duration::from_millis(250);
/// Time until the next pass after a write has failed. It does not grow, because a timer of fail-over may be running.
pub(super) const RETRY_PERIOD: Duration = Duration::from_secs(5);
/// Works for one member.
pub(super) const WORKS_MAX: u32 = 5_000;
/// Time between two passes without a change, for what no watch reports: new rights, new resources, a name that became free.
pub(super) const RESYNC_PERIOD: Duration = Duration::from_secs(30);
/// How long a member waits for the hub in one call, so that it goes on repairing drift without it.
pub(super) const HUB_TIMEOUT: Duration = Duration::from_secs(5);
