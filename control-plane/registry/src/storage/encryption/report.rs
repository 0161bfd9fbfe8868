//! Reports encryption key usage, and re-encrypts objects that do not match the configuration.

use std::collections::BTreeMap;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use store_client::{Compare, Error, KeyRange, KeyValue, LeaseId, Op, Range, Txn};

use super::{
    Encrypted,
    envelope::is_sealed,
    ring::{Ring, resource},
};
use crate::limits;

/// The key prefix of all objects.
const OBJECTS: &[u8] = b"/registry/";

/// A report of which keys encrypt which resources.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Overview {
    /// The configured encryption keys.
    pub keys: Vec<KeyUse>,
    /// Every resource that is configured for encryption or has encrypted objects.
    pub resources: Vec<ResourceUse>,
    /// The number of objects that need to be rewritten to match the configuration.
    pub outdated: u64,
}

/// The usage of one encryption key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeyUse {
    /// The key's provider and name.
    pub key: String,
    /// The resources that the key encrypts. Empty if it is used only for decryption.
    pub writes: Vec<String>,
}

/// How the objects of a resource are stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ResourceUse {
    /// The resource name, such as `secrets` or `deployments.apps`.
    pub resource: String,
    /// Object counts by encryption key.
    pub objects: BTreeMap<String, u64>,
}

/// The result of [`crate::Registry::reencrypt`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rewritten {
    /// The number of objects rewritten.
    pub rewritten: u64,
    /// The continuation token for the next call. Empty when all objects have been scanned.
    pub next: String,
}

impl Encrypted {
    /// Counts stored objects by resource and encryption key. Reads all objects.
    pub(crate) async fn overview(&self) -> Result<Overview, Error> {
        let ring = self.encryption.ring();
        let mut counts: BTreeMap<String, BTreeMap<String, u64>> = BTreeMap::new();
        let mut outdated = 0;
        self.for_each_stored(None, |kv| {
            if is_of_interest(&ring, kv)
                && let Some((resource, group)) = resource(&kv.key)
            {
                let name = if group.is_empty() { resource.to_owned() } else { format!("{resource}.{group}") };
                *counts.entry(name).or_default().entry(ring.label(&kv.value)).or_default() += 1;
                outdated += u64::from(!ring.is_wanted(&kv.key, &kv.value));
            }
            true
        })
        .await?;
        let keys = ring.uses().into_iter().map(|(key, writes)| KeyUse { key, writes }).collect();
        let resources =
            counts.into_iter().map(|(resource, objects)| ResourceUse { resource, objects }).collect();
        Ok(Overview { keys, resources, outdated })
    }

    /// Whether a stored value matches the current encryption configuration. Reads the store only for
    /// configured resources.
    pub(crate) async fn is_up_to_date(&self, key: Bytes) -> Result<bool, Error> {
        let ring = self.encryption.ring();
        if !ring.has_rule(&key) {
            return Ok(true);
        }
        let found = self.inner.range(Range::new(KeyRange::Key(key))).await?;
        Ok(found.kvs.iter().all(|kv| ring.is_wanted(&kv.key, &kv.value)))
    }

    /// Re-encrypts a bounded number of outdated objects. `from` is the continuation token from the previous
    /// call.
    pub(crate) async fn rewrite(&self, from: &str) -> Result<Rewritten, Error> {
        let ring = self.encryption.ring();
        let mut outdated = Vec::new();
        let from = URL_SAFE_NO_PAD.decode(from).ok().filter(|key| key.starts_with(OBJECTS));
        self.for_each_stored(from.map(Bytes::from), |kv| {
            if is_of_interest(&ring, kv) && !ring.is_wanted(&kv.key, &kv.value) {
                outdated.push(kv.clone());
            }
            outdated.len() < limits::REWRITE_MAX
        })
        .await?;
        let is_full = outdated.len() >= limits::REWRITE_MAX;
        let last = outdated.last().filter(|_| is_full);
        let next = last.map(|kv| URL_SAFE_NO_PAD.encode(after(&kv.key))).unwrap_or_default();
        let written = stream::iter(outdated)
            .map(|kv| self.reencrypt_value(kv))
            .buffer_unordered(limits::REWRITE_PARALLEL);
        let count = |sum: u64, is_written: bool| async move { Ok::<_, Error>(sum + u64::from(is_written)) };
        let rewritten = written.try_fold(0, count).await?;
        Ok(Rewritten { rewritten, next })
    }

    /// Re-encrypts one value. Skips it if it was written concurrently, since that write used the current key.
    async fn reencrypt_value(&self, mut kv: KeyValue) -> Result<bool, Error> {
        let unreadable = |why: String| Error::Unavailable(format!("an object cannot be decrypted: {why}"));
        self.encryption.unseal(&mut kv, limits::READ_KEY_WAIT_MAX).await.map_err(unreadable)?;
        if is_sealed(&kv.value) {
            // The value failed authentication, so it was tampered with or moved from another store key. Skip
            // it, because re-encrypting it would make it look authentic.
            return Ok(false);
        }
        let put = Op::Put {
            value: self.encryption.seal(&kv.key, kv.value).await?,
            key: kv.key.clone(),
            lease: LeaseId(0),
            prev_kv: false,
            ignore_value: false,
            ignore_lease: true,
        };
        let compare = vec![Compare::mod_revision(kv.key, kv.mod_revision)];
        let txn = Txn { compare, success: vec![put], failure: Vec::new() };
        Ok(self.inner.txn(txn).await?.succeeded)
    }

    /// Calls `each` with every raw stored object at one revision, starting at `from`, until it returns
    /// `false`.
    async fn for_each_stored(
        &self,
        from: Option<Bytes>,
        mut each: impl FnMut(&KeyValue) -> bool,
    ) -> Result<(), Error> {
        let KeyRange::Interval { start, end } = KeyRange::prefix(OBJECTS) else { return Ok(()) };
        let mut from = from.unwrap_or(start);
        let mut revision = store_client::Revision(0);
        loop {
            let keys = KeyRange::Interval { start: from, end: end.clone() };
            let range = Range::new(keys).configure(|it| {
                it.revision = revision;
                it.limit = limits::RANGE_CHUNK;
            });
            let found = self.inner.page(range).await?;
            revision = if revision.0 == 0 { found.revision } else { revision };
            let Some(last) = found.kvs.last() else { return Ok(()) };
            from = after(&last.key);
            if !found.kvs.iter().all(&mut each) || !found.more {
                return Ok(());
            }
        }
    }
}

/// Returns the smallest key greater than `key`.
fn after(key: &[u8]) -> Bytes {
    Bytes::from([key, b"\0"].concat())
}

fn is_of_interest(ring: &Ring, kv: &KeyValue) -> bool {
    is_sealed(&kv.value) || ring.encrypts(&kv.key)
}
