//! The limits of this crate, with units and rationale.

use std::time::Duration;

/// Maximum concurrent history requests. Each holds one page of changes.
pub const HISTORIES_MAX: usize = 16;

/// Maximum concurrent requests for each endpoint other than `history`. Each request may hold up to
/// [`LOADED_BYTES_MAX`] bytes in memory.
pub const COMPARISONS_MAX: usize = 4;

/// Default number of entries in a history page.
pub const ENTRIES_DEFAULT: usize = 50;

/// Maximum number of entries in a history page.
pub const ENTRIES_MAX: usize = 500;

/// Scan time after which a partial history page is returned.
pub const HISTORY_SCAN_MAX: Duration = Duration::from_secs(2);

/// Maximum time that a diff, or a search for a deletion, spends scanning older changes.
pub const DIFF_SCAN_MAX: Duration = Duration::from_secs(25);

/// Maximum objects in a diff. This is more than a person will read.
pub const DIFF_OBJECTS_MAX: usize = 2_000;

/// Maximum users listed per object in a diff.
pub const USERS_MAX: usize = 8;

/// Maximum changed fields shown per object.
pub const FIELDS_MAX: usize = 50;

/// Maximum total bytes of changed paths and values per object. Further fields are only counted.
pub const FIELDS_BYTES_MAX: usize = 12 * 1024;

/// Maximum bytes shown per value: about one screen of text.
pub const VALUE_BYTES_MAX: usize = 2 * 1024;

/// Maximum bytes of JSON that one diff or restore loads. The parsed form uses several times as much memory.
pub const LOADED_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Page size of list requests, in objects.
pub const LIST_PAGE: usize = 500;

/// Maximum namespaces searched individually for dependents of a CRD's objects. Beyond that, cluster-wide
/// lists are cheaper.
pub const DEPENDENTS_NAMESPACES_MAX: usize = 50;

/// Maximum number of history pages searched to find out whether a Job or pod completed. The completion is
/// nearly always on the first page.
pub const RUN_PAGES_MAX: usize = 64;

/// Maximum pages of changes searched for an object's creator. It is nearly always on the first page.
pub const AUTHOR_PAGES_MAX: usize = 64;

/// Maximum owner chain depth considered when ordering writes. Also guards against ownership cycles.
pub const OWNER_DEPTH_MAX: usize = 8;

/// Time after which a restore starts no more writes, so that its report arrives within the one-minute request
/// timeout.
pub const RESTORE_TIME_MAX: Duration = Duration::from_secs(40);

/// Maximum attempts for a restore write that fails with a conflict, or because a Service's address is already
/// allocated.
pub const WRITE_ATTEMPTS_MAX: usize = 8;

/// Maximum time to wait until a restored CRD is served.
pub const DEFINITION_WAIT_MAX: Duration = Duration::from_secs(10);

/// Poll interval while waiting for a restored CRD.
pub const DEFINITION_POLL: Duration = Duration::from_millis(50);
/// How long an undelete waits for the deletion of a claim's volume to finish, which takes a few writes.
pub const VOLUME_WAIT_MAX: Duration = Duration::from_secs(3);
/// The poll interval during that wait.
pub const VOLUME_POLL: Duration = Duration::from_millis(100);
/// The default time that a node keeps a deleted volume, in seconds. Servers do not know a node's setting.
pub const TRASH_S: i64 = 24 * 3600;
