//! In-memory state for historical reads. It is defined here because `Core` owns it and must not depend on the
//! `past` module.

use std::sync::Arc;

use tokio::{
    sync::{Mutex, Semaphore},
    time::Instant,
};

use crate::{Catalog, limits};

/// The field manager for undelete and rollback. Its writes store the supplied `managedFields` and take
/// ownership of no fields.
///
/// Using this field manager grants no extra privilege: any client that may update an object can replace its
/// `managedFields` with a second write.
pub const FIELD_MANAGER: &str = "kontiki-history";

/// The revision and catalog of a historical view.
pub(crate) struct View {
    pub(crate) revision: i64,
    pub(crate) catalog: Arc<Catalog>,
}

/// State shared by all historical reads on one server.
pub(crate) struct Shared {
    /// Limits concurrent scans.
    pub(crate) scans: Semaphore,
    /// The memory budget, in KiB, for listed objects that have not been sent yet.
    pub(crate) held_kib: Arc<Semaphore>,
    /// Cached views with their last use, most recent last.
    pub(crate) views: Mutex<Vec<(Arc<View>, Instant)>>,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            scans: Semaphore::new(limits::PAST_SCANS_MAX),
            held_kib: Arc::new(Semaphore::new(limits::PAST_HELD_BYTES_MAX / 1024)),
            views: Mutex::default(),
        }
    }
}
