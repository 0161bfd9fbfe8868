//! Allows RocksDB compactions only while there is enough disk space.
//!
//! A compaction writes new SST files before it deletes the old ones. If it filled the disk, the next flush
//! would fail and stop the member. Compactions therefore run only if there is free space for the new files,
//! estimated as the size of the current files minus their deleted entries. The size of the deleted entries is
//! persisted, because a member may restart while disk space is low.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use crate::limits;

/// The file in the database directory that stores the total size of deleted entries.
pub(super) const FILE: &str = "removed";

/// The state that determines whether compactions may run.
#[derive(Debug, Default)]
pub(super) struct Compactions {
    /// Whether compactions are disabled, either for lack of space or because they are postponed.
    pub(super) off: bool,
    /// Whether compactions are postponed until
    /// [`Engine::resume_compactions`](crate::engine::Engine::resume_compactions).
    pub(super) postponed: bool,
    /// Total size of the SST files in bytes when free disk space was last checked.
    pub(super) tables: u64,
    /// The bytes that deleted entries occupy in SST files, which compactions can reclaim.
    pub(super) deleted: u64,
}

impl Compactions {
    /// Updates the state from the free disk space, the table size and the amount deleted since the last call,
    /// all in bytes. Returns whether there is space for compactions.
    pub(super) fn update(&mut self, free: u64, tables: u64, deleted: u64) -> bool {
        let freed = self.tables.saturating_sub(tables);
        self.deleted = self.deleted.saturating_sub(freed).saturating_add(deleted);
        self.tables = tables;
        free >= self.free_bytes_needed(tables)
    }

    /// Returns the free space needed to compact `tables` bytes of SST files: room for the new files plus a
    /// concurrent flush.
    pub(super) fn free_bytes_needed(&self, tables: u64) -> u64 {
        let new_tables = tables.saturating_sub(self.deleted).min(limits::ENGINE_COMPACTION_BYTES_MAX);
        new_tables + limits::ENGINE_FLUSH_FREE_BYTES_MIN
    }
}

/// Persists the size of the deleted entries and the total size of the SST files. Overwrites a fixed-length
/// record in place, because a full disk may have no space for a new file.
pub(super) fn save(database: &Path, Compactions { deleted, tables, .. }: &Compactions) -> io::Result<()> {
    let mut file = fs::File::options().write(true).create(true).truncate(false).open(database.join(FILE))?;
    write!(file, "{deleted:020} {tables:020}")
}

/// Loads the state written by [`save`]. If it is missing, conservatively assumes that nothing was deleted.
pub(super) fn load(database: &Path) -> Compactions {
    let read = fs::read_to_string(database.join(FILE)).ok();
    let known = read.as_deref().and_then(|text| text.split_once(' '));
    let known =
        known.and_then(|(deleted, tables)| Some((deleted.parse::<u64>().ok()?, tables.parse().ok()?)));
    let (deleted, tables) = known.unwrap_or_default();
    Compactions { tables, deleted: deleted.min(tables), ..Compactions::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_compacted_where_there_is_space_or_much_was_deleted() {
        const MIB: u64 = 1 << 20;
        let mut compactions = Compactions::default();
        assert!(compactions.update(500 * MIB, 400 * MIB, 0));
        assert!(!compactions.update(450 * MIB, 400 * MIB, 0), "a flush must find space beside it");
        assert!(!compactions.update(200 * MIB, 400 * MIB, 200 * MIB), "it would free too little");
        assert!(compactions.update(200 * MIB, 400 * MIB, 100 * MIB));
        assert!(compactions.update(200 * MIB, 401 * MIB, 0), "what was deleted is still there");
        assert!(compactions.update(400 * MIB, 200 * MIB, 0), "and is freed");
        assert!(!compactions.update(200 * MIB, 400 * MIB, 0), "once");
        assert!(compactions.update(2048 * MIB, 100 * 1024 * MIB, 0), "not all tables are compacted at once");
        let least = compactions.free_bytes_needed(100 * 1024 * MIB);
        assert!(
            compactions.update(least, 100 * 1024 * MIB, 0)
                && !compactions.update(least - 1, 100 * 1024 * MIB, 0)
        );
    }
}
