//! Volume task errors. Their messages are recorded as events on the claim.

use std::{io, time::Duration};

use super::quiesce::FREEZE_TIMEOUT;
use crate::{cri, volume::local};

/// Why a volume task failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("the node needs restic 0.14 or later in its PATH; install the package restic")]
    NoRestic,
    #[error("cannot reach the volume's backup repository")]
    Repository(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the backup location is full, read-only or unreachable; see the server's log ({0})")]
    Location(String),
    #[error("{0}")]
    Refused(String),
    #[error("{command} failed: {output}")]
    Command { command: &'static str, output: String },
    #[error("{0:?} is not a snapshot of a volume")]
    InvalidSnapshot(String),
    #[error(
        "the changed files were not saved within {limit:?}, so the pods were thawed; raise their annotation {}, or use a file system with reflinks",
        FREEZE_TIMEOUT
    )]
    FreezeTimeout { limit: Duration },
    #[error("a process wrote to the volume during the last pass, so the snapshot is not consistent")]
    Modified,
    #[error(
        "the backup would freeze the pods for about {}s, but they allow {limit:?}, so they were not frozen; raise their annotation {}. \
         Free disk space for a copy of the volume shortens the freeze, and a file system with reflinks nearly removes it",
        needed.as_secs() + 1,
        FREEZE_TIMEOUT
    )]
    TooSlow { needed: Duration, limit: Duration },
    #[error("the node's disk has too little free space above its eviction threshold")]
    NoSpace,
    #[error(
        "the volume's files have an apparent size of {} GiB, far more than its capacity and disk usage; shrink its sparse files, or expand the claim",
        .0 >> 30
    )]
    TooSparse(u64),
    #[error("{0} has stopped making progress; check the backup location and the node's disk")]
    Stalled(&'static str),
    #[error(
        "the node has no record of the first pass: its agent has restarted, or could not hash the volume"
    )]
    NoBaseline,
    #[error("the annotation {key} of pod {pod} must be {expected}")]
    Annotation { pod: String, key: &'static str, expected: &'static str },
    #[error("the hook {key} of pod {pod} exited with code {code}: {output}")]
    Hook { pod: String, key: &'static str, code: i32, output: String },
    #[error("cannot run a backup hook")]
    Runtime(#[from] cri::Error),
    #[error("cannot {action}")]
    Io { action: &'static str, source: io::Error },
    #[error(transparent)]
    Volume(#[from] local::Error),
    #[error(transparent)]
    Api(#[from] client::Error),
}

impl Error {
    pub(super) fn io(action: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action, source }
    }
}
