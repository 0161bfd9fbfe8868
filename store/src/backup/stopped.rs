//! Creates a snapshot file from the data directory of a stopped member, to recover a cluster that has
//! permanently lost its quorum and has no newer backup.
//!
//! The member's state is copied and the rest of its log, committed or not, is applied to the copy. The
//! snapshot therefore contains every acknowledged write that this member received, and possibly some
//! unacknowledged ones. The data directory is not modified.

use std::path::Path;
use std::sync::Arc;

use super::export::Origin;
use super::{Error, Header, directory, file};
use crate::clock::now_unix_ms;
use crate::data_dir::{self, Identity, damage, identity};
use crate::engine;
use crate::machine::Machine;
use crate::private_files;

/// Writes a snapshot of the member in `data_dir` to the file `image`. `scratch` must be on a disk with space
/// for a copy of the state.
pub async fn image(data_dir: &Path, image: &Path, scratch: &Path) -> Result<Header, Error> {
    let refuse = |error: &dyn std::fmt::Display| Error::Refused(error.to_string());
    data_dir::check_format(data_dir).map_err(|error| refuse(&error))?;
    let record = identity::read(data_dir).map_err(Error::file("read", data_dir))?;
    let record =
        record.ok_or_else(|| refuse(&format!("{} is not a member's data directory", data_dir.display())))?;
    let _lock = data_dir::lock(data_dir).map_err(|error| refuse(&error))?;
    damage::check(data_dir).map_err(|error| refuse(&error))?;
    directory::remove(scratch)?;
    let result = replay_and_export(data_dir, record.identity(), image, scratch).await;
    directory::remove(scratch)?;
    result
}

async fn replay_and_export(
    data_dir: &Path,
    identity: Identity,
    image: &Path,
    scratch: &Path,
) -> Result<Header, Error> {
    let Identity { id, cluster_id } = identity;
    private_files::create_work_dir(scratch).map_err(Error::file("create", scratch))?;
    let checkpoint = scratch.join("checkpoint");
    engine::open(&data_dir.join(data_dir::STATE), None)?.checkpoint(&checkpoint, b"")?;
    let engine = engine::open_checkpoint(&checkpoint)?;
    let copy = Arc::new(Machine::open(engine.clone())?);
    let options =
        raft::Options { id, cluster_id, data_dir: data_dir.join(data_dir::RAFT), ..Default::default() };
    let replayed = raft::Node::replay(options, copy).await;
    replayed.map_err(|error| Error::Refused(format!("cannot replay the member's log: {error}")))?;
    let origin = Origin { cluster_id, member_id: id.0, made_unix_ms: now_unix_ms() };
    file::save(engine.reader().as_ref(), origin, image)
}
