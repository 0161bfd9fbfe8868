//! The key that encrypts a cluster's backups.
//!
//! It is generated with the shared cluster keys and stored next to them as `backup.key`. It is never rotated,
//! so the operator's original copy decrypts every later backup.

use std::{fmt, path::Path, str::FromStr};

use age::{secrecy::ExposeSecret as _, x25519::Identity};
use aws_lc_rs::hmac;

use super::{Error, hex};
use crate::files::read;

/// A backup key: an age X25519 identity, `AGE-SECRET-KEY-1...`.
#[derive(Clone)]
pub struct Key(pub(super) Identity);

impl Key {
    /// Reads the cluster's backup key from `pki_dir`.
    pub fn of_cluster(pki_dir: &Path) -> Result<Self, Error> {
        let path = pki_dir.join("backup.key");
        if pki_dir.is_dir() && matches!(path.try_exists(), Ok(false)) {
            return Err(Error::MissingKey(path));
        }
        String::from_utf8_lossy(&read(&path)?).parse()
    }

    #[cfg(test)]
    pub(crate) fn generate() -> Self {
        crate::pki::new_backup_key().parse().unwrap()
    }

    /// Returns eight hexadecimal digits that identify the key without revealing it.
    pub(super) fn id(&self) -> String {
        hex(&self.derive("id").as_ref()[..4])
    }

    /// A secret that only the holders of the private key can compute.
    pub(super) fn proof(&self) -> String {
        hex(self.derive("proof").as_ref())
    }

    /// Derives a volume's restic repository password: the hex-encoded HMAC-SHA256 of `volume/NAME`, keyed
    /// with this key's text form.
    #[doc(hidden)]
    pub fn volume_password(&self, volume: &str) -> String {
        hex(self.derive(&format!("volume/{volume}")).as_ref())
    }

    /// Computes the MAC that authenticates a volume's backup catalog. Nodes know the volume's restic
    /// repository password, but cannot derive the MAC from it.
    #[doc(hidden)]
    pub fn catalog_mac(&self, volume: &str, json: &str) -> String {
        hex(self.derive(&format!("catalog/{volume}/{json}")).as_ref())
    }

    fn derive(&self, purpose: &str) -> hmac::Tag {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.0.to_string().expose_secret().as_bytes());
        hmac::sign(&key, purpose.as_bytes())
    }
}

impl fmt::Display for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.0.to_string().expose_secret())
    }
}

impl FromStr for Key {
    type Err = Error;

    /// Parses a key, skipping the comment lines that `age-keygen` writes.
    fn from_str(text: &str) -> Result<Self, Error> {
        let key: String = text.lines().map(str::trim).filter(|line| !line.starts_with('#')).collect();
        key.parse().map(Self).map_err(|_| Error::InvalidKey)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_created_once_with_the_cluster_and_is_read_as_age_writes_it() {
        let dir = tempfile::tempdir().unwrap();
        assert!(matches!(Key::of_cluster(dir.path()), Err(Error::MissingKey(_))));
        let [key, again] = [(); 2].map(|()| {
            crate::pki::Pki::open(dir.path()).unwrap();
            Key::of_cluster(dir.path()).unwrap().to_string()
        });
        assert_eq!(key, again);
        assert_eq!(format!("# created: today\n{key}\n").parse::<Key>().unwrap().to_string(), key);
        for wrong in ["", "é", &key[..70], &format!("{key}\n{key}")] {
            assert!(matches!(wrong.parse::<Key>(), Err(Error::InvalidKey)), "{wrong}");
        }
    }
}
