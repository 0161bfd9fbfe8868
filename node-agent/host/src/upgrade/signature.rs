//! Release signatures, in minisign's format (invariant C10).
//!
//! The public key comes only from this machine's configuration, which only root can write. The signature is
//! sent with the upgrade instruction. A compromised cluster can therefore choose among signed binaries, but
//! cannot install an unsigned one.

use std::{
    fmt,
    fs::{self, File},
    io::Read as _,
    path::{Path, PathBuf},
    str::FromStr,
};

use minisign::{KeyAlgorithm, KeyPair, PError, PublicKey, SecretKey, SignatureBox};
use operations::files::failed;

use crate::config::{self, Config, UPGRADE_KEY};

/// Maximum number of bytes read from a signature file. The largest signature type, SLH-DSA, takes 11 KiB.
const SIGNATURE_BYTES_MAX: u64 = 32 << 10;

/// Why a binary cannot be signed or verified.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    File(#[from] kontiki::FileError),
    #[error(transparent)]
    Config(#[from] Box<config::Error>),
    #[error(
        "this machine refuses upgrades because it has no pinned key: run `sudo kontiki install --upgrade-key PUBLIC_KEY` on it. \
         `kontiki release keygen FILE` creates a key"
    )]
    NoKey,
    #[error("the pinned upgrade key is malformed: see `kontiki config check`")]
    PublicKey,
    #[error("the signature {0} does not exist: `kontiki release sign BINARY --secret-key FILE` creates it")]
    Unsigned(PathBuf),
    #[error("the binary's signature is missing or malformed")]
    Malformed(#[source] PError),
    #[error("the binary is not signed with this machine's upgrade key")]
    Rejected(#[source] PError),
    #[error("{0} already exists")]
    KeyExists(PathBuf),
    #[error("cannot use the secret key")]
    SecretKey(#[source] PError),
}

/// The public key that upgrades must be signed with. Its text form is minisign's Base64.
#[derive(Clone, Debug)]
pub struct UpgradeKey(PublicKey);

impl UpgradeKey {
    /// Reads this machine's key. It is not cached, so a replaced key is revoked at once.
    pub fn pinned() -> Result<Self, Error> {
        Config::load().map_err(Box::new)?.text(UPGRADE_KEY).ok_or(Error::NoKey)?.parse()
    }

    /// Verifies a file's signature on a blocking thread. The file must be writable only by root, or it could
    /// change afterwards.
    pub(super) async fn verify(&self, path: &Path, signature: &str) -> Result<(), Error> {
        let file = File::open(path).map_err(failed("read", path))?;
        let (key, signature) = (self.0.clone(), signature.to_owned());
        let verified = tokio::task::spawn_blocking(move || {
            let signature = SignatureBox::from_string(&signature).map_err(Error::Malformed)?;
            let (quiet, print_file, allow_legacy) = (true, false, false);
            minisign::verify(&key, &signature, file, quiet, print_file, allow_legacy).map_err(Error::Rejected)
        });
        verified.await.map_err(|why| failed("verify", path)(why.into()))?
    }
}

impl FromStr for UpgradeKey {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        PublicKey::from_base64(text).map(Self).map_err(|_| Error::PublicKey)
    }
}

impl fmt::Display for UpgradeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.to_base64())
    }
}

/// Writes a new secret key to `key_file`, without a password, and its public key to the same name with `.pub`
/// appended.
pub fn generate_key(key_file: &Path) -> Result<UpgradeKey, Error> {
    if key_file.symlink_metadata().is_ok() {
        return Err(Error::KeyExists(key_file.to_owned()));
    }
    let pair = KeyPair::generate_unencrypted_keypair(KeyAlgorithm::Ed25519).map_err(Error::SecretKey)?;
    let public = pair.pk.to_box().map_err(Error::SecretKey)?;
    let secret = pair.sk.to_box(Some("kontiki upgrade secret key")).map_err(Error::SecretKey)?;
    // Write the secret key last, so that an interrupted command can be retried.
    write(&key_file.with_added_extension("pub"), 0o644, &public.into_string())?;
    write(key_file, 0o600, &secret.into_string())?;
    Ok(UpgradeKey(pair.pk))
}

/// Signs a binary with a secret key that has no password. Returns the path of the signature.
pub fn sign(binary: &Path, key_file: &Path) -> Result<PathBuf, Error> {
    let text = fs::read_to_string(key_file).map_err(failed("read", key_file))?;
    let key = SecretKey::from_unencrypted_box(text.into()).map_err(Error::SecretKey)?;
    let file = File::open(binary).map_err(failed("read", binary))?;
    let signature = minisign::sign(None, &key, file, None, None).map_err(Error::SecretKey)?;
    let path = path_of(binary);
    write(&path, 0o644, &signature.into_string())?;
    Ok(path)
}

/// Reads the signature next to a binary.
pub(super) fn read(binary: &Path) -> Result<String, Error> {
    let (path, mut text) = (path_of(binary), String::new());
    if !path.exists() {
        return Err(Error::Unsigned(path));
    }
    File::open(&path)
        .and_then(|file| file.take(SIGNATURE_BYTES_MAX).read_to_string(&mut text))
        .map_err(failed("read", &path))?;
    Ok(text)
}

fn path_of(binary: &Path) -> PathBuf {
    binary.with_added_extension("minisig")
}

fn write(path: &Path, mode: u32, text: &str) -> Result<(), kontiki::FileError> {
    durable_file::Options::new().mode(mode).write(path, text).map_err(failed("write", path))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn a_secret_key_is_private_and_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("release.key");
        let key = generate_key(&file).unwrap();
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);
        assert!(matches!(generate_key(&file), Err(Error::KeyExists(_))));
        assert_eq!(PublicKey::from_file(dir.path().join("release.key.pub")).unwrap(), key.0);
        assert_eq!(key.to_string().parse::<UpgradeKey>().unwrap().0, key.0);
    }
}
