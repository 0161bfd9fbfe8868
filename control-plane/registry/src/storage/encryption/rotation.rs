//! Key rotation.
//!
//! Adds and activates keys in a configuration, and generates the configuration for a new cluster.

use base64::{Engine as _, engine::general_purpose::STANDARD};

use super::configuration::{API_VERSION, Configuration, KIND, Key, Provider};
use crate::clock;

/// Generates the configuration for a new cluster, which encrypts Secrets with one random key.
pub fn new_configuration() -> String {
    let key = new_key();
    format!(
        "# Encryption at rest configuration. Keep this file secret: its keys decrypt the stored data.\n\
         # All servers of the cluster need the same file. `kontiki encryption --help` says how to change keys.\n\
         apiVersion: {API_VERSION}\n\
         kind: {KIND}\n\
         resources:\n\
         - resources:\n  \
           - secrets\n  \
           providers:\n  \
           - aesgcm:\n      \
               keys:\n      \
               - name: {}\n        \
                 secret: {}\n  \
           # Values from before encryption stay readable.\n  \
           - identity: {{}}\n",
        key.name, key.secret
    )
}

/// A key rotation step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyChange {
    /// Appends a new key, used only for decryption until all servers have it.
    Add,
    /// Starts encrypting with the last key in the list, which [`Add`](Self::Add) appended. The key is chosen
    /// by position rather than by the timestamp in its name, because clocks may be wrong.
    Use,
    /// Adds and activates a key in one step, for servers that share the file.
    Replace,
}

/// A key rotation error. It never contains a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RotationError(String);

/// Applies a rotation step to every rule with local keys and returns the new configuration. Comments are not
/// preserved.
pub fn with_keys_changed(text: &str, change: KeyChange) -> Result<String, RotationError> {
    rotate(text, change).map_err(RotationError)
}

fn rotate(text: &str, change: KeyChange) -> Result<String, String> {
    let mut configuration = Configuration::parse(text)?;
    let new = new_key();
    let rules = configuration.resources.iter_mut();
    let lists: Vec<_> = rules.filter_map(|rule| rule.providers.iter_mut().find_map(Provider::keys)).collect();
    if lists.is_empty() {
        return Err("the configuration has no local keys; KMS keys must be rotated in the KMS".to_owned());
    }
    for keys in lists {
        match change {
            KeyChange::Add => keys.push(new.clone()),
            KeyChange::Replace => keys.insert(0, new.clone()),
            KeyChange::Use => {
                if let Some(added) = keys.pop() {
                    keys.insert(0, added);
                }
            }
        }
    }
    serde_saphyr::to_string(&configuration).map_err(|why| why.to_string())
}

fn new_key() -> Key {
    Key {
        name: format!("key-{}", clock::sortable_timestamp()),
        secret: STANDARD.encode(clock::random_bytes::<32>()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_key_reads_first_and_writes_later() {
        let secrets = |text: &str| -> Vec<String> {
            let mut read = Configuration::parse(text).unwrap();
            read.resources[0].providers[0].keys().unwrap().iter().map(|key| key.secret.clone()).collect()
        };
        let first = new_configuration();
        let added = with_keys_changed(&first, KeyChange::Add).unwrap();
        assert_eq!((secrets(&added).len(), &secrets(&added)[0]), (2, &secrets(&first)[0]));
        let used = with_keys_changed(&added, KeyChange::Use).unwrap();
        assert_eq!(secrets(&used), [secrets(&added)[1].clone(), secrets(&added)[0].clone()]);
        let replaced = with_keys_changed(&first, KeyChange::Replace).unwrap();
        assert_eq!((secrets(&replaced).len(), &secrets(&replaced)[1]), (2, &secrets(&first)[0]));
        let plain = format!(
            "apiVersion: {API_VERSION}\nkind: {KIND}\nresources: [{{resources: [secrets], providers: [{{identity: {{}}}}]}}]"
        );
        with_keys_changed(&plain, KeyChange::Add).unwrap_err();
    }
}
