//! `defrag` exists for compatibility with etcd scripts. Kontiki needs no defragmentation, so it only prints a
//! notice.

use std::path::PathBuf;

use super::GlobalFlags;

/// The notice that `defrag` prints.
pub const NOTHING_TO_DO: &str =
    "There is nothing to defragment: space is reclaimed when revisions are compacted.";

/// Accepted for compatibility: this store needs no defragmentation
#[derive(Clone, Debug, clap::Args)]
pub struct Defrag {
    #[command(flatten)]
    global: GlobalFlags,
    /// All members of the cluster; has no effect.
    #[arg(long)]
    cluster: bool,
    /// Data directory of a stopped member; has no effect.
    #[arg(long)]
    data_dir: Option<PathBuf>,
}
