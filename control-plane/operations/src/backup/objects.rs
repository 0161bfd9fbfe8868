//! Decrypts the objects in a snapshot as a restored server would: with the archived keys instead of the local
//! ones.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use registry::encryption::{Encryption, Undecryptable};
use store::mvcc::layout::{self, Version};
use tokio::runtime::{Builder, Runtime};

use super::{Error, Manifest, archive};
use crate::pki::Pki;

/// Store key prefix of join tokens, followed by the token ID.
const JOIN_TOKEN: &[u8] = b"/registry/core/secrets/kube-system/bootstrap-token-";

pub(super) struct Inspector {
    encryption: Encryption,
    /// Runtime for KMS calls.
    runtime: Runtime,
    /// The store key whose versions are being read. The newest version comes first, and a restore discards
    /// the others.
    group: Vec<u8>,
    pub(super) join_tokens: Vec<String>,
    /// The first decryption failure. Later objects are not decrypted, because each attempt could block on an
    /// unavailable KMS.
    pub(super) undecryptable: Option<Undecryptable>,
}

impl Inspector {
    pub(super) fn new(manifest: &Manifest) -> Result<Self, Error> {
        let (path, files) = match manifest.source.options["encryptionProviderConfig"].as_str() {
            Some(path) => (PathBuf::from(path), manifest.files()?),
            None => (Pki::encryption_path(Path::new("")), archive::decode(&manifest.keys)?),
        };
        // The configured path may be relative, but paths in the archive are absolute.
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

    /// Inspects the next batch of snapshot entries. Blocking.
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
