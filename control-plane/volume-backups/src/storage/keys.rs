//! Authenticates catalogs, and moves repositories to a new backup key.
//!
//! Each server remembers the backup keys that it has used. A repository's password derives from the key that
//! signed its catalog.

use std::{collections::BTreeMap, fs, path::Path};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use operations::{
    backup::Key,
    files::{failed, write_private},
};
use serde_json::{Value, value::RawValue};
use tokio::task::spawn_blocking;

use super::{Storage, directory::if_exists};
use crate::{Catalog, Error};

/// The file in the data directory that lists the backup keys, one per line.
const USED_KEYS: &str = "backup-state/used-keys";

impl Storage {
    /// Returns the current backup key, followed by the earlier ones.
    pub(super) async fn keys(&self) -> Result<Vec<Key>, Error> {
        let (pki_dir, path) = (self.server.pki_dir.clone(), self.server.data_dir.join(USED_KEYS));
        spawn_blocking(move || remember(Key::of_cluster(&pki_dir)?, &path)).await?
    }

    /// Returns the key of a repository.
    pub(crate) async fn key(&self, volume: &str) -> Result<Key, Error> {
        let mut keys = self.keys().await?;
        let signed = if keys.len() > 1 { self.read_catalog(volume).await? } else { None };
        // A repository may have lost its catalog before its password was changed.
        if keys.len() > 1 && signed.is_none() && self.size(&format!("{volume}/config")).await?.is_some() {
            for key in &keys {
                if self.run_with(volume, key, &["cat", "config", "--no-lock"], "").await.is_ok() {
                    return Ok(key.clone());
                }
            }
        }
        Ok(signed.map_or_else(|| keys.swap_remove(0), |(_, key)| key))
    }

    /// Returns a catalog and the key that signed it.
    pub(crate) async fn read_catalog(&self, volume: &str) -> Result<Option<(Catalog, Key)>, Error> {
        let Some(json) = self.read(&format!("{volume}/{}", Catalog::FILE)).await? else { return Ok(None) };
        let file: BTreeMap<String, Box<RawValue>> = api::json::from_slice(&json)?;
        let forged = || Error::ForgedCatalog(volume.to_owned());
        let (text, mac) = file.get("catalog").zip(file.get("mac")).ok_or_else(forged)?;
        // The MAC also covers fields that this version does not know (invariant C10).
        let canonical = api::json::canonical(&api::json::from_str::<Value>(text.get())?);
        let mac = mac.get().trim_matches('"').as_bytes();
        for key in self.keys().await? {
            if verify_slices_are_equal(key.catalog_mac(volume, &canonical).as_bytes(), mac).is_ok() {
                // An authentic catalog is not damaged, even if this version cannot parse it.
                let catalog = api::json::from_str(&canonical).map_err(|why| Error::Location(why.into()))?;
                return Ok(Some((catalog, key)));
            }
        }
        Err(forged())
    }

    pub(super) async fn write_catalog(
        &self,
        volume: &str,
        catalog: &Catalog,
        key: &Key,
    ) -> Result<(), Error> {
        let catalog = serde_json::to_value(catalog)?;
        let mac = key.catalog_mac(volume, &api::json::canonical(&catalog));
        let file = serde_json::json!({"catalog": catalog, "mac": mac});
        self.write(&format!("{volume}/{}", Catalog::FILE), serde_json::to_vec_pretty(&file)?.into()).await
    }

    /// Changes a repository's password and signature from `old` to the current key, if they differ.
    pub(super) async fn rekey(&self, volume: &str, catalog: &Catalog, old: &Key) -> Result<(), Error> {
        let new = self.keys().await?.swap_remove(0);
        let password = new.volume_password(volume);
        // Without a config file, a node may be about to initialize the repository with the old password.
        if password == old.volume_password(volume) || self.size(&format!("{volume}/config")).await?.is_none()
        {
            return Ok(());
        }
        let change = ["key", "passwd", "--new-password-file", "/dev/stdin"];
        if let Err(error) = self.run_with(volume, old, &change, &password).await {
            // An interrupted attempt may already have changed the password.
            self.run_with(volume, &new, &["cat", "config", "--no-lock"], "").await.map_err(|_| error)?;
        }
        self.write_catalog(volume, catalog, &new).await
    }
}

fn remember(current: Key, path: &Path) -> Result<Vec<Key>, Error> {
    let used = if_exists(fs::read_to_string(path)).map_err(failed("read", path))?.unwrap_or_default();
    let text = current.to_string();
    if !used.contains(&text)
        && let Err(error) = write_private(path, format!("{text}\n{used}").as_bytes())
    {
        // Restores must work while the server's disk is full.
        tracing::warn!(error = client::error::chain(&error), "cannot record the backup key");
    }
    let earlier = used.lines().filter(|line| *line != text).filter_map(|line| line.parse().ok());
    Ok(std::iter::once(current).chain(earlier).collect())
}
