//! Removes the keys in which servers of Kubernetes 1.36 kept the past: the author of the last write, and an archive of changes.

use api::Status;
use bytes::Bytes;
use store_client::{Compare, KeyRange, Op, Range, Txn};

use super::{layout, read};
use crate::{limits, verbs::Core};

const AUTHOR: &str = "/history/author";
const STATE: &str = "/archive/state";
/// The marks of purges: this, and the name of a Secret.
pub(super) const PURGED: &str = "/archive/purged/";

/// Whether there is an archive.
pub(super) async fn has_archive(core: &Core) -> Result<bool, Status> {
    Ok(read::one(core, STATE).await?.0.is_some())
}

/// Call it only when no such server can come back. It may be cut off anywhere, and several servers may run it.
pub(super) async fn remove(core: &Core) -> Result<(), Status> {
    if has_archive(core).await? {
        // The store may still have values that these marks hide.
        while let Some(mark) = read::page(core, KeyRange::prefix(PURGED), 0, 1).await?.0.pop() {
            let key =
                [layout::PURGED.as_bytes(), layout::OBJECTS.as_bytes(), &mark.key[PURGED.len()..]].concat();
            let unchanged = vec![Compare::mod_revision(mark.key.clone(), mark.mod_revision)];
            let success = vec![Op::put(key, mark.value), Op::delete(mark.key)];
            write(core, Txn { compare: unchanged, success, failure: Vec::new() }).await?;
        }
        for prefix in ["/archive/objects/", "/archive/log/"] {
            remove_prefix(core, prefix).await?;
        }
    } else if read::one(core, AUTHOR).await?.0.is_none() {
        return Ok(());
    }
    write(core, Txn { success: vec![Op::delete(STATE), Op::delete(AUTHOR)], ..Txn::default() }).await
}

/// In chunks, because writes of clients wait behind each.
async fn remove_prefix(core: &Core, prefix: &str) -> Result<(), Status> {
    let (mut start, end) = (Bytes::from(prefix.to_owned()), Bytes::from(layout::end_of(prefix)));
    loop {
        let keys = KeyRange::Interval { start: start.clone(), end: end.clone() };
        let range = Range { limit: limits::RANGE_CHUNK, keys_only: true, ..Range::new(keys) };
        let found = core.storage.request(core.storage.encrypted.raw().page(range)).await?;
        let Some(last) = found.kvs.last() else { return Ok(()) };
        let next = Bytes::from([last.key.as_ref(), b"\0"].concat());
        let delete = Op::Delete { keys: KeyRange::Interval { start, end: next.clone() }, prev_kv: false };
        write(core, Txn { success: vec![delete], ..Txn::default() }).await?;
        start = next;
    }
}

async fn write(core: &Core, txn: Txn) -> Result<(), Status> {
    core.storage.request(core.storage.encrypted.raw().txn(txn)).await.map(drop)
}
