//! This machine's copy of the cluster's settings.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use kontiki::FileError;
use operations::files::{failed, write_json, write_private};
use serde::{Deserialize, Serialize};

use super::{State, Values, main_role};
use crate::{
    config::{Config, Scope},
    service::RUN_DIR,
};

/// The name of the copy in the data directory of the server or, without a server, of the agent.
pub(crate) const FILE: &str = "cluster-settings.json";
/// An empty file beside the copy. It distinguishes a lost copy from one that never existed, as on the first
/// server, after a restore, or after an upgrade.
pub(crate) const MARKER: &str = "has-cluster-settings";

/// The settings that are combined with the machine's configuration files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Overlay {
    /// The configuration files take precedence over these settings.
    pub(super) inherited: Values,
    /// A change that the cluster has not stored yet. It takes precedence over the configuration files.
    pub(super) change: Values,
}

/// Adds the cluster's settings to the machine's own configuration. Added keys have no [`Config::origin`].
pub fn effective(own: &Config) -> Result<Config, FileError> {
    Ok(read(&trial_path())?.map_or_else(|| Overlay::read(own), Ok)?.apply(own))
}

/// Returns the path of the overlay that is being tried. A reboot discards it.
pub(crate) fn trial_path() -> PathBuf {
    Path::new(RUN_DIR).join(FILE)
}

impl Overlay {
    pub(super) fn read(own: &Config) -> Result<Self, FileError> {
        // A node that is becoming a server has only the agent's copy.
        let found = own.roles().into_iter().find_map(|role| read_saved(&own.data_dir(role)).transpose());
        Ok(found.transpose()?.unwrap_or_default())
    }

    pub(super) fn write(&self, own: &Config) -> Result<(), FileError> {
        write_json(&own.data_dir(main_role(own)).join(FILE), self)?;
        mark(own);
        Ok(())
    }

    /// Rebuilds a lost copy. The state that a node reads lists no servers, so a node may pass any name.
    pub(super) fn rebuild(state: &State, server: &str) -> Self {
        let change = if state.applied.contains(server) { state.change.clone() } else { Values::new() };
        Self { inherited: state.settings.clone(), change }
    }

    pub(super) fn apply(&self, own: &Config) -> Config {
        let mut config = own.clone();
        let all = self.inherited.iter().filter(|(key, _)| own.get(key).is_none()).chain(&self.change);
        // The unprivileged server can write the copy, and must not gain control of other keys.
        for (key, value) in all.filter(|(key, _)| Scope::of(key).is_stored()) {
            match value.split_terminator(',').collect::<Vec<_>>().as_slice() {
                _ if own.text(key).as_ref() == Some(value) => {}
                [] => config.remove(key),
                [one] => config.set(key, *one),
                several => config.set(key, several),
            }
        }
        config
    }
}

/// Creates the [`MARKER`] if there is a copy. A full disk must not prevent a start, and each start retries.
pub(super) fn mark(own: &Config) {
    let dir = own.data_dir(main_role(own));
    if dir.join(FILE).exists() && !dir.join(MARKER).exists() {
        drop(write_private(&dir.join(MARKER), b""));
    }
}

fn read_saved(dir: &Path) -> Result<Option<Overlay>, FileError> {
    let (path, must_exist) = (dir.join(FILE), dir.join(MARKER).exists());
    match read(&path)? {
        None if must_exist => Err(failed("read", path)(io::ErrorKind::NotFound.into())),
        found => Ok(found),
    }
}

fn read(path: &Path) -> Result<Option<Overlay>, FileError> {
    match fs::read(path) {
        Ok(text) => api::json::from_slice(&text).map_err(|why| failed("parse", path)(why.into())),
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(why) => Err(failed("read", path)(why)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_lost_or_damaged_copy_is_not_taken_for_an_empty_one() {
        let dir = tempfile::tempdir().unwrap();
        let (mut own, path) = (Config::default(), dir.path().join(FILE));
        own.set("data-dir", dir.path().display().to_string());
        own.set("no-node", true);
        mark(&own);
        assert_eq!(Overlay::read(&own).unwrap(), Overlay::default());
        Overlay::default().write(&own).unwrap();
        for (text, is_valid) in [("", false), ("{", false), ("null", false), ("{}", true)] {
            fs::write(&path, text).unwrap();
            assert_eq!(Overlay::read(&own).is_ok(), is_valid, "{text}");
        }
        fs::remove_file(&path).unwrap();
        assert_eq!(Overlay::read(&own).unwrap_err().path, path);
    }

    #[test]
    fn a_rebuilt_copy_has_a_change_only_if_the_server_has_applied_it() {
        let state = json!({"settings": {"tls-san": "old"}, "change": {"tls-san": "new"}, "applied": ["a"]});
        let state: State = from_value(state).unwrap();
        for (server, expected) in [("a", "new"), ("b", "old")] {
            let config = Overlay::rebuild(&state, server).apply(&Config::default());
            assert_eq!(config.text("tls-san").unwrap(), expected);
        }
    }

    #[test]
    fn a_change_overrides_the_files_which_override_inherited_settings() {
        let own = Config::parse("prometheus: own\ntls-san: own\ncontrollers: own", Path::new("")).unwrap();
        let overlay = json!({
            "inherited": {"prometheus": "inherited", "disable": "a,b", "upgrade-key": "local"},
            "change": {"tls-san": "changed", "controllers": "", "agent-config": "local"},
        });
        let config = from_value::<Overlay>(overlay).unwrap().apply(&own);
        assert_eq!(config.to_yaml(), "disable: [\"a\",\"b\"]\nprometheus: own\ntls-san: changed\n");
    }
}
