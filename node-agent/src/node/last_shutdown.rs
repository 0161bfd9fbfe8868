//! The times of the last graceful node shutdown, which are served as metrics after the reboot.

use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::{Options, checkpoint};

const FILE: &str = "last_shutdown.json";

/// The start and end of a shutdown, in seconds since the Unix epoch. Zero if it has not happened.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LastShutdown {
    pub(crate) start_s: i64,
    pub(crate) end_s: i64,
}

impl LastShutdown {
    pub(crate) fn load(options: &Options) -> Self {
        checkpoint::read(&options.root_dir.join(FILE)).unwrap_or_default()
    }

    #[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only Linux nodes shut down gracefully"))]
    pub(super) fn save(self, options: &Options) {
        if let Err(error) = checkpoint::write(&options.root_dir.join(FILE), &self) {
            warn!(%error, "the time of the node shutdown could not be saved");
        }
    }
}
