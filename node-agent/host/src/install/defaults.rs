//! The configuration keys that `install` derives for a new machine, instead of taking them from a flag.
//!
//! They are saved in the configuration file, because the host name may change later. Until the machine has
//! created or joined a cluster, a second file records them as provisional, and every attempt derives them
//! again. Otherwise a duplicate host name would outlive its correction.

use std::path::Path;

use operations::files::{remove, write_private};
use serde_json::Value;

use super::{Error, edited_config, is_new};
use crate::{
    config::{self, Config, Role},
    service,
};

/// The provisional keys, with their values.
pub(super) const FILE: &str = "/etc/kontiki/.provisional.yaml";

/// Marks the keys that [`complete`](super::complete) derived as provisional.
pub fn record(derived: &Config) -> Result<(), Error> {
    if derived.iter().next().is_none() {
        return Ok(remove(FILE.as_ref())?);
    }
    if !Path::new(config::DIR).exists() {
        crate::data_dir::create_public_dir(config::DIR.as_ref())?;
    }
    Ok(write_private(FILE.as_ref(), derived.to_yaml().as_bytes())?)
}

/// Sets a provisional name to the current host name or, if the machine has a cluster, makes all keys final.
/// The service calls this before it starts `role`.
pub fn refresh(role: Role) -> Result<(), Error> {
    // The caller loads the configuration next, and reports its errors.
    let Ok(config) = Config::load() else { return Ok(()) };
    // A running `kontiki install` has just derived the defaults, and may be writing the files.
    if role != service::settings::main_role(&config) || service::lock_holder("install").is_some() {
        return Ok(());
    }
    let (mut derived, name) = (provisional(&config)?, operations::join::hostname());
    if !is_new(&config) && Path::new(FILE).exists() {
        return record(&derived);
    }
    if derived.text("name").is_some_and(|old| old != name) {
        derived.set("name", name);
        write_private(config::FILE.as_ref(), edited_config(&derived)?.as_bytes())?;
        record(&derived)?;
    }
    Ok(())
}

/// Adds the removal of each provisional key of `installed` to `settings`, unless they set that key.
pub(super) fn forget(installed: &Config, settings: &mut Config) -> Result<(), Error> {
    for (key, _) in provisional(installed)?.iter() {
        if settings.get(key).is_none() {
            settings.set(key, Value::Null);
        }
    }
    Ok(())
}

fn provisional(config: &Config) -> Result<Config, Error> {
    if !is_new(config) {
        return Ok(Config::default());
    }
    Ok(unedited(&Config::load_file(FILE.as_ref())?, config))
}

/// Returns the keys of `recorded` that the operator has not set since, in the main file or in a drop-in.
fn unedited(recorded: &Config, config: &Config) -> Config {
    let mut keys = Config::default();
    for (key, value) in recorded.iter() {
        if config.get(key) == Some(value) && config.origin(key) == Some(config::FILE.as_ref()) {
            keys.set(key, value.clone());
        }
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_the_operator_has_set_is_final() {
        let recorded = Config::parse("name: s1\nserver: true", FILE.as_ref()).unwrap();
        for (yaml, file, expected) in [
            ("name: s1\nserver: true\njoin: a", config::FILE, "name: s1\nserver: true\n"),
            ("name: s2\nserver: true", config::FILE, "server: true\n"),
            ("name: s1", "/etc/kontiki/config.yaml.d/name.yaml", ""),
        ] {
            let config = Config::parse(yaml, file.as_ref()).unwrap();
            assert_eq!(unedited(&recorded, &config).to_yaml(), expected, "{yaml}");
        }
    }
}
