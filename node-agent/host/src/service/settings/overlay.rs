//! This machine's copy of the cluster's settings.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use kontiki::FileError;
use operations::files::{failed, write_json};
use serde::{Deserialize, Serialize};

use super::{Values, main_role};
use crate::{
    config::{Config, Scope},
    service::RUN_DIR,
};

/// The name of the copy in the data directory of the server or, without a server, of the agent.
pub(crate) const FILE: &str = "cluster-settings.json";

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
pub(super) fn trial_path() -> PathBuf {
    Path::new(RUN_DIR).join(FILE)
}

impl Overlay {
    pub(super) fn read(own: &Config) -> Result<Self, FileError> {
        // A node that is becoming a server has only the agent's copy.
        let found = own.roles().into_iter().find_map(|role| read(&own.data_dir(role).join(FILE)).transpose());
        Ok(found.transpose()?.unwrap_or_default())
    }

    pub(super) fn write(&self, own: &Config) -> Result<(), FileError> {
        write_json(&own.data_dir(main_role(own)).join(FILE), self)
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
