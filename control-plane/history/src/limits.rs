//! Every bound of this crate, with its unit and reason.

use std::time::Duration;

/// Requests for a history that run at once. Each holds one page of changes.
pub const HISTORIES_MAX: usize = 16;

/// Requests of each other sort that run at once. Each may hold [`LOADED_BYTES_MAX`].
pub const COMPARISONS_MAX: usize = 4;

/// Entries in a page of history, unless the request says otherwise.
pub const ENTRIES_DEFAULT: usize = 50;

/// The most that a request can ask for.
pub const ENTRIES_MAX: usize = 500;

/// Time after which a page of history is sent although it is short.
pub const HISTORY_SCAN_MAX: Duration = Duration::from_secs(2);

/// Time after which a difference, or the search for a deletion, goes no further back.
pub const DIFF_SCAN_MAX: Duration = Duration::from_secs(25);

/// Objects in a difference: more than a person reads.
pub const DIFF_OBJECTS_MAX: usize = 2_000;

/// Users that are named for one object in a difference.
pub const USERS_MAX: usize = 8;

/// Changed fields that are shown for one object.
pub const FIELDS_MAX: usize = 50;

/// Bytes of their paths and values, after which further ones are only counted.
pub const FIELDS_BYTES_MAX: usize = 12 * 1024;

/// Bytes of one value: a screen of text.
pub const VALUE_BYTES_MAX: usize = 2 * 1024;

/// Bytes of JSON that one difference or restore holds. As trees they take several times as much.
pub const LOADED_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Objects in one page of a list.
pub const LIST_PAGE: usize = 500;

/// Namespaces that are searched one by one for the dependents of a definition's objects. Beyond that, cluster-wide lists are cheaper.
pub const DEPENDENTS_NAMESPACES_MAX: usize = 50;

/// Pages of changes that are searched for the end of one Job or pod. It is nearly always on the first.
pub const RUN_PAGES_MAX: usize = 64;

/// Pages of changes that are searched for the creator of one object. It is nearly always on the first.
pub const AUTHOR_PAGES_MAX: usize = 64;

/// Owners above an object that count for the order of writes. It also ends a cycle of owners.
pub const OWNER_DEPTH_MAX: usize = 8;

/// Time after which a restore begins no further write, so that its report arrives within the request's minute.
pub const RESTORE_TIME_MAX: Duration = Duration::from_secs(40);

/// Attempts at one write that meets a conflict, or an address that is taken.
pub const WRITE_ATTEMPTS_MAX: usize = 8;

/// How long a restored definition may take to be served.
pub const DEFINITION_WAIT_MAX: Duration = Duration::from_secs(10);

/// Pause between two looks at whether it is.
pub const DEFINITION_POLL: Duration = Duration::from_millis(50);
