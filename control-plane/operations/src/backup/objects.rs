//! Decrypts the objects in a snapshot as a restored server would: with the keys in the archive, and not those of this machine.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use registry::encryption::{Encryption, Undecryptable};
use store::mvcc::layout::{self, Version};
use tokio::runtime::{Builder, Runtime};

use super::{Error, Manifest, archive};
use crate::pki::Pki;

/// The store's key of a join token, without the token's ID.
const JOIN_TOKEN: &[u8] = b"/registry/core/secrets/kube-system/bootstrap-token-";

pub(super) struct Inspector {
    encryption: Encryption,
    /// For calls to a key management service.
    runtime: Runtime,
    /// The key whose versions are being read. The newest comes first, and a restore discards the others.
    group: Vec<u8>,
    pub(super) join_tokens: Vec<String>,
    /// The first failure. Later objects are not decrypted, because each could wait for a KMS that is down.
    pub(super) undecryptable: Option<Undecryptable>,
}

impl Inspector {
    pub(super) fn new(manifest: &Manifest) -> Result<Self, Error> {
        let (path, files) = match manifest.source.options["encryptionProviderConfig"].as_str() {
            Some(path) => (PathBuf::from(path), manifest.files()?),
            None => (Pki::encryption_path(Path::new("")), archive::decode(&manifest.keys)?),
        };
        // The option may be relative, while the archive has absolute paths.
        let tail = path.strip_prefix(".").unwrap_or(&path);
        let content = files
            .get(&path)
            .or_else(|| files.iter().find(|(name, _)| name.ends_with(tail)).map(|(_, content)| content));
        let runtime = Builder::new_current_thread().enable_all().build().map_err(Error::Threads)?;
        let encryption = match content {
            Some(content) => {
                let (_context, text) = (runtime.enter(), String::from_utf8_lossy(content).into_owned());
                Encryption::from_copy(&path, text, Box::new(apiserver::key_service::connect))?
            }
            None => Encryption::default(),
        };
        Ok(Self { encryption, runtime, group: Vec::new(), join_tokens: Vec::new(), undecryptable: None })
    }

    /// Takes the next entries of the snapshot. Blocks.
    pub(super) fn inspect(&mut self, entries: &[(Bytes, Bytes)]) -> Result<(), Error> {
        for (entry, version) in entries.iter().filter(|(entry, _)| entry.first() == Some(&layout::VERSIONS)) {
            let (group, _) = layout::split_version_key(entry).map_err(store::backup::Error::from)?;
            if self.group == group {
                continue;
            }
            group.clone_into(&mut self.group);
            if let Version::Written { value, .. } =
                Version::decode(version).map_err(store::backup::Error::from)?
            {
                let key = layout::group_key(group);
                if self.undecryptable.is_none() {
                    self.undecryptable = self.runtime.block_on(self.encryption.decode(&key, value)).err();
                }
                self.join_tokens
                    .extend(key.strip_prefix(JOIN_TOKEN).map(|id| String::from_utf8_lossy(id).into_owned()));
            }
        }
        Ok(())
    }
}
