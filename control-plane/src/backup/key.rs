//! The key that encrypts a cluster's backups.
//!
//! It is the file `backup.key` among the shared keys. Where that file is missing, the key is derived from the key of the store's CA and
//! written there. So the servers of a cluster that is older than its backups arrive at the same key without talking, and the key stays
//! when the CA is rotated: the copy that the operator took on the first day opens every later backup.

use std::{fmt, fs, io, path::Path, str::FromStr};

use aws_lc_rs::hmac;

use super::{Error, failed, hex};
use crate::files::write_private;

const FILE: &str = "backup.key";
const PREFIX: &str = "kontiki-backup-";

/// A backup key. Its text is `kontiki-backup-` and 64 hexadecimal digits.
#[derive(Clone)]
pub struct Key([u8; 32]);

impl Key {
    /// The key of the cluster whose shared keys are in this directory.
    pub fn of_cluster(pki_dir: &Path) -> Result<Self, Error> {
        let path = pki_dir.join(FILE);
        match fs::read_to_string(&path) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => {
                let secret = pki_dir.join("store-ca.key");
                let secret = fs::read(&secret).map_err(failed("read", &secret))?;
                Ok(Self(mac(secret.trim_ascii(), b"kontiki backup key")))
            }
            read => read.map_err(failed("read", &path))?.parse(),
        }
    }

    /// The same, and writes its file if that is missing.
    pub(super) fn keep(pki_dir: &Path) -> Result<Self, Error> {
        let (key, path) = (Self::of_cluster(pki_dir)?, pki_dir.join(FILE));
        if !path.exists() {
            write_private(&path, format!("{key}\n").as_bytes())?;
        }
        Ok(key)
    }

    /// Tells keys apart, and says nothing about them.
    pub(super) fn id(&self) -> [u8; 8] {
        let mac = mac(&self.0, b"id");
        std::array::from_fn(|index| mac[index])
    }

    /// The key of the one archive that has this header.
    pub(super) fn for_archive(&self, header: &[u8]) -> [u8; 32] {
        mac(&self.0, header)
    }
}

/// HMAC-SHA-256.
pub(super) fn mac(key: &[u8], message: &[u8]) -> [u8; 32] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message);
    std::array::from_fn(|index| tag.as_ref()[index])
}

impl fmt::Display for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{PREFIX}{}", hex(&self.0))
    }
}

impl FromStr for Key {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let digits = text.trim().strip_prefix(PREFIX).filter(|digits| digits.len() == 64).unwrap_or_default();
        let byte = |index: usize| u8::from_str_radix(digits.get(2 * index..2 * index + 2)?, 16).ok();
        let bytes: Option<Vec<u8>> = (0..32).map(byte).collect();
        bytes.and_then(|bytes| bytes.try_into().ok()).map(Self).ok_or_else(|| {
            Error::Refused(format!("this is no backup key: one is `{PREFIX}` and 64 hexadecimal digits"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_agree_on_the_key_and_it_outlives_the_ca() {
        let key_of = |secret: &str| {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join("store-ca.key"), secret).unwrap();
            let key = Key::keep(dir.path()).unwrap().to_string();
            fs::write(dir.path().join("store-ca.key"), "rotated").unwrap();
            assert_eq!(Key::of_cluster(dir.path()).unwrap().to_string(), key);
            key
        };
        assert_eq!(key_of("a"), key_of("a"));
        assert_ne!(key_of("a"), key_of("b"));
        for wrong in ["", PREFIX, &key_of("a")[..70], &format!("{PREFIX}{}", "é".repeat(32))] {
            assert!(wrong.parse::<Key>().is_err(), "{wrong}");
        }
    }
}
