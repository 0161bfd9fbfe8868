//! Waits for free space if the disk is full at startup, because other programs may have filled it.

use std::io;
use std::path::Path;

use async_recursion::async_recursion as boxed;
use rustix::fs::statvfs;
use store::limits::SPACE_CHECK_INTERVAL;
use store::{Error, Options, Server};

use crate::limits::{START_BYTES_MIN, START_INODES_MIN};

/// Starts a member, retrying as long as startup fails because the disk is full.
#[boxed]
pub async fn start(options: Options) -> Result<Server, Error> {
    let directory = options.data_dir.clone();
    let (mut waits, mut had_space) = (false, false);
    loop {
        let error = match Server::start(options.clone()).await {
            Err(error) if may_need_space(&error) => error,
            started => return started,
        };
        let free_bytes = free_bytes(&directory).unwrap_or(u64::MAX);
        let has_space = free_bytes >= START_BYTES_MIN;
        if has_space && (had_space || !waits) {
            return Err(error);
        }
        // Space may have been freed since the attempt failed, so retry once more before returning the error.
        had_space = has_space;
        if !waits {
            tracing::error!(%error, free_bytes, "the disk is full: waiting for free space before starting");
            waits = true;
        }
        tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
    }
}

fn free_bytes(directory: &Path) -> io::Result<u64> {
    let found = statvfs(directory)?;
    let lacks_inodes = found.f_files > 0 && found.f_favail < START_INODES_MIN;
    Ok(if lacks_inodes { 0 } else { found.f_bavail.saturating_mul(found.f_frsize) })
}

/// Whether a full disk may be the cause of the error.
fn may_need_space(error: &Error) -> bool {
    matches!(error, Error::Directory { .. } | Error::Raft(_) | Error::State(_) | Error::Task { .. })
}
