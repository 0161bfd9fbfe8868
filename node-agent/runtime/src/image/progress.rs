//! How far the pulls are that are under way.
//!
//! CRI has no call for that. A verbose `ImageStatus` may answer with any JSON, so it is told there, under [`INFO_KEY`].

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use serde::Serialize;

use super::reference::Reference;

/// Key of the [`Progress`] in the `info` of a verbose `ImageStatus`.
pub const INFO_KEY: &str = "pullProgress";

/// How far one pull is. Both numbers are 0 until the registry has sent the manifest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// What has arrived of configuration and layers. When that is all, the layers are being unpacked.
    pub downloaded_bytes: u64,
    /// Their size in the registry.
    pub total_bytes: u64,
}

/// The pulls that are under way.
#[derive(Debug, Default)]
pub struct Pulls {
    /// Those that have ended are dropped when the next one begins.
    all: Mutex<Vec<(Reference, Weak<Mutex<Progress>>)>>,
}

impl Pulls {
    /// Where a pull writes how far it is. It is under way until that is dropped.
    pub fn begin(&self, name: &Reference) -> Arc<Mutex<Progress>> {
        let progress = Arc::default();
        let mut all = self.all.lock();
        all.retain(|(_, progress)| progress.strong_count() > 0);
        all.push((name.clone(), Arc::downgrade(&progress)));
        progress
    }

    /// The pull of an image that has come furthest.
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
    fn the_furthest_pull_of_a_name_is_told_until_it_ends() {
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
