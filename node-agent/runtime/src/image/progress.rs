//! Tracks the progress of active image pulls.
//!
//! CRI has no call for pull progress. A verbose `ImageStatus` response can carry arbitrary JSON, so progress
//! is reported there under [`INFO_KEY`].

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use serde::Serialize;

use super::reference::Reference;

/// Key of the [`Progress`] in the `info` of a verbose `ImageStatus`.
pub const INFO_KEY: &str = "pullProgress";

/// The progress of one pull. Both values are 0 until the manifest has been received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// Bytes of configuration and layers received. Equals `total_bytes` while the layers are being unpacked.
    pub downloaded_bytes: u64,
    /// The total size of the configuration and layers in the registry.
    pub total_bytes: u64,
}

/// The set of active pulls.
#[derive(Debug, Default)]
pub struct Pulls {
    /// The image name and progress of each pull. Finished pulls are removed when the next pull starts.
    all: Mutex<Vec<(Reference, Weak<Mutex<Progress>>)>>,
}

impl Pulls {
    /// Registers a pull and returns its progress handle. The pull is active until the handle is dropped.
    pub fn begin(&self, name: &Reference) -> Arc<Mutex<Progress>> {
        let progress = Arc::default();
        let mut all = self.all.lock();
        all.retain(|(_, progress)| progress.strong_count() > 0);
        all.push((name.clone(), Arc::downgrade(&progress)));
        progress
    }

    /// Returns the progress of the most advanced pull of an image.
    pub fn of(&self, name: &Reference) -> Option<Progress> {
        let all = self.all.lock();
        let running = all.iter().filter(|(other, _)| other == name).filter_map(|(_, one)| one.upgrade());
        running.map(|progress| *progress.lock()).max_by_key(|progress| progress.downloaded_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_advanced_active_pull_is_reported() {
        let (pulls, name) = (Pulls::default(), |text| Reference::parse(text).unwrap());
        let downloaded = |text| pulls.of(&name(text)).map(|progress| progress.downloaded_bytes);
        let (first, second) = (pulls.begin(&name("app")), pulls.begin(&name("app:latest")));
        first.lock().downloaded_bytes = 9;
        assert_eq!((downloaded("docker.io/library/app"), downloaded("app:2")), (Some(9), None));
        drop(first);
        assert_eq!(downloaded("app"), Some(0));
        drop(second);
        assert_eq!(downloaded("app"), None);
        let _next = pulls.begin(&name("other"));
        assert_eq!(pulls.all.lock().len(), 1);
    }
}
