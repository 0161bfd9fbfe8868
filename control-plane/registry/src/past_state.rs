//! What a server holds in memory for the past. The verbs' core owns it, and must not know how the past is read.

use std::sync::Arc;

use tokio::{
    sync::{Mutex, Semaphore},
    time::Instant,
};

use crate::{Catalog, limits};

/// The field manager of undelete and rollback. Its writes store the `managedFields` that they carry and take over no field.
///
/// This grants nothing: any client that may update an object can replace its `managedFields` with a second write.
pub const FIELD_MANAGER: &str = "kontiki-history";

/// The moment that a registry of the past shows.
pub(crate) struct View {
    pub(crate) revision: i64,
    pub(crate) catalog: Arc<Catalog>,
}

/// What all readers of the past in one server share.
pub(crate) struct Shared {
    /// Scans that run at once.
    pub(crate) scans: Semaphore,
    /// KiB of objects that were listed and are not sent yet.
    pub(crate) held_kib: Arc<Semaphore>,
    /// The latest views and their last use, the newest last.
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
