//! The `damaged` marker file, which prevents a member with a corrupt log or state from restarting.
//!
//! A damaged member must not vote, lead or serve clients, even after a restart, so it writes the marker file
//! before it stops.

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::time::SystemTime;

use raft::StateMachineError;

use crate::{Error, engine, mvcc, private_files};

pub(super) const FILE: &str = "damaged";

/// Fails if the directory is marked as damaged, or if only a part of its data was set aside.
pub fn check(directory: &Path) -> Result<(), Error> {
    let refuse =
        |error: io::Error| Error::Directory { path: directory.to_owned(), detail: error.to_string() };
    if super::set_aside::is_interrupted(directory).map_err(refuse)? {
        return Err(Error::Damaged { detail: "moving its data to `set-aside` was interrupted".to_owned() });
    }
    let path = directory.join(FILE);
    match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Error::Directory { path, detail: error.to_string() }),
        Ok(found) => Err(Error::Damaged { detail: found.trim().to_owned() }),
    }
}

/// Returns the time at which the member was marked as damaged.
pub fn found_at(directory: &Path) -> Option<SystemTime> {
    fs::metadata(directory.join(FILE)).and_then(|mark| mark.modified()).ok()
}

/// Marks the member as damaged if `error` indicates corruption. Other errors are not recorded, because they
/// may be transient.
pub fn record(directory: &Path, error: &Error) {
    let Some(detail) = of_error(error) else { return };
    match write(&directory.join(FILE), &detail) {
        Ok(()) => tracing::error!(%detail, "this member must be replaced"),
        Err(error) => tracing::error!(%error, "failed to mark this member as damaged"),
    }
}

/// Removes the `damaged` marker file after the member has been replaced.
pub fn clear(directory: &Path) -> io::Result<()> {
    fs::remove_file(directory.join(FILE))
}

/// Describes the corruption that an error indicates, if any.
pub fn of_error(error: &Error) -> Option<String> {
    match error {
        Error::Damaged { detail } => Some(detail.clone()),
        Error::Raft(error @ raft::Error::Damaged { .. }) => Some(error.to_string()),
        Error::State(error @ mvcc::Error::Corrupt { .. }) => Some(error.to_string()),
        Error::State(mvcc::Error::Engine(error)) => of_engine_error(error),
        Error::Raft(raft::Error::Storage { source: Some(source), .. }) => {
            match source.downcast_ref::<StateMachineError>()? {
                error @ StateMachineError::Corrupt { .. } => Some(error.to_string()),
                StateMachineError::Storage { source, .. } => of_engine_error(source.downcast_ref()?),
                StateMachineError::NoSpace | StateMachineError::BatchTooLarge => None,
            }
        }
        Error::State(mvcc::Error::Format { .. } | mvcc::Error::Level { .. })
        | Error::Raft(_)
        | Error::Options { .. }
        | Error::Replicas(_)
        | Error::Directory { .. }
        | Error::Listen { .. }
        | Error::Tls { .. }
        | Error::Join { .. }
        | Error::Format(_)
        | Error::Removed
        | Error::Task { .. } => None,
    }
}

fn of_engine_error(error: &engine::Error) -> Option<String> {
    error.is_corruption().then(|| format!("{error}: {}", error.source))
}

/// Writes the corruption marker in place rather than atomically. On a full disk this leaves an empty file,
/// which still marks the member as corrupt.
fn write(path: &Path, detail: &str) -> io::Result<()> {
    let mut file = private_files::create_file(path)?;
    writeln!(file, "{detail}")?;
    file.sync_all()?;
    durable_file::sync_directory(path.parent().unwrap_or(Path::new(".")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_corruption_errors_mark_the_member_as_damaged() {
        let corrupt = || mvcc::Error::corrupt("state", "it is another");
        let of_raft = |error: StateMachineError| {
            let source =
                Some(std::sync::Arc::new(error) as std::sync::Arc<dyn std::error::Error + Send + Sync>);
            Error::Raft(raft::Error::Storage { action: "applying", detail: String::new(), source })
        };
        let full = || engine::Error::new("write", io::Error::from(io::ErrorKind::StorageFull));
        let directory = tempfile::tempdir().unwrap();
        for (error, damaged) in [
            (Error::State(corrupt()), true),
            (Error::State(full().into()), false),
            (of_raft(StateMachineError::Corrupt { what: "state", detail: "it is another".into() }), true),
            (of_raft(StateMachineError::Storage { action: "write", source: Box::new(full()) }), false),
            (Error::Raft(raft::Error::Damaged { action: "reading", detail: "it is another".into() }), true),
            (Error::Raft(raft::Error::Stopped), false),
        ] {
            record(directory.path(), &error);
            assert_eq!(check(directory.path()).is_err(), damaged, "{error:?}");
            drop(fs::remove_file(directory.path().join(FILE)));
        }
    }
}
