//! A store wrapper that encrypts values on write and decrypts them on read.
//!
//! Encryption is transparent to callers, except that value comparisons in transactions would see ciphertext.
//! The registry therefore does not use such comparisons.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt as _;
use store_client::{
    Error, KeyValue, Kv, Lease, LeaseId, Op, OpResult, Range, RangeResult, Revision, Txn, TxnResult, Watch,
    WatchMessage, WatchStream, past::Author,
};

use super::{Encryption, envelope::Sealed, is_sealed, ring::resource};
use crate::limits;

/// The encrypting wrapper around the registry's store.
pub(crate) struct Encrypted {
    pub(super) inner: Arc<dyn Kv>,
    pub(super) encryption: Encryption,
}

impl Encrypted {
    pub(crate) fn new(inner: Arc<dyn Kv>, encryption: Encryption) -> Self {
        Self { inner, encryption }
    }

    /// Returns the encryption handle.
    pub(crate) fn encryption(&self) -> &Encryption {
        &self.encryption
    }

    /// Returns the underlying store, bypassing encryption.
    pub(crate) fn raw(&self) -> &dyn Kv {
        &*self.inner
    }

    /// Decrypts a value stored under `key`. Fails if its encryption key is unavailable.
    pub(crate) async fn decrypt(&self, key: Bytes, value: Bytes) -> Result<Bytes, String> {
        let mut kv = KeyValue { key, value, ..KeyValue::default() };
        self.encryption.unseal(&mut kv, limits::READ_KEY_WAIT_MAX).await?;
        Ok(kv.value)
    }

    async fn seal(&self, ops: &mut [Op]) -> Result<(), Error> {
        for op in ops {
            match op {
                Op::Put { key, value, ignore_value: false, .. } => {
                    *value = self.encryption.seal(key, std::mem::take(value)).await?;
                }
                Op::Txn(nested) => {
                    Box::pin(self.seal(&mut nested.success)).await?;
                    Box::pin(self.seal(&mut nested.failure)).await?;
                }
                Op::Put { .. } | Op::Range(_) | Op::Delete { .. } => {}
            }
        }
        Ok(())
    }

    async fn open(&self, results: &mut [OpResult]) -> Result<(), Error> {
        for result in results {
            match result {
                OpResult::Range(found) => self.encryption.open_all(&mut found.kvs).await?,
                OpResult::Put { prev_kv } => self.encryption.open_all(prev_kv.as_mut_slice()).await?,
                OpResult::Delete { prev_kvs, .. } => self.encryption.open_all(prev_kvs).await?,
                OpResult::Txn(nested) => Box::pin(self.open(&mut nested.results)).await?,
            }
        }
        Ok(())
    }
}

impl Encryption {
    pub(super) async fn seal(&self, store_key: &[u8], value: Bytes) -> Result<Bytes, Error> {
        let sealed = self.ring().writer(store_key).seal(store_key, value).await;
        sealed.map_err(|why| {
            Error::Unavailable(format!("{} cannot be encrypted: {why}", resource_name(store_key)))
        })
    }

    /// Decrypts values in place, and fails if an encryption key is missing. A value that was tampered with or
    /// moved to another store key is left encrypted, so that it does not make the other values unreadable.
    async fn open_all(&self, kvs: &mut [KeyValue]) -> Result<(), Error> {
        for kv in kvs.iter_mut().filter(|kv| is_sealed(&kv.value)) {
            self.unseal(kv, limits::READ_KEY_WAIT_MAX).await.map_err(|why| {
                Error::Unavailable(format!("{} cannot be decrypted: {why}", resource_name(&kv.key)))
            })?;
        }
        Ok(())
    }

    pub(super) async fn unseal(&self, kv: &mut KeyValue, max_wait: Duration) -> Result<(), String> {
        let Some(sealed) = Sealed::parse(&kv.value) else { return Ok(()) };
        let secret = self.secret(&sealed.id, sealed.wrapped, max_wait).await?;
        if let Some(value) = sealed.open(&secret, &kv.key) {
            kv.value = value;
        }
        Ok(())
    }

    /// Decrypts watch changes. A change whose encryption key is missing stays encrypted, which causes the
    /// watch cache of its resource to reload.
    async fn open_changes(&self, message: WatchMessage) -> WatchMessage {
        let WatchMessage::Changes { revision, mut changes } = message else { return message };
        for change in &mut changes {
            for kv in std::iter::once(&mut change.kv).chain(&mut change.prev_kv) {
                if is_sealed(&kv.value)
                    && let Err(why) = self.unseal(kv, limits::WATCHED_KEY_WAIT_MAX).await
                {
                    tracing::debug!(resource = %resource_name(&kv.key), %why, "a change cannot be decrypted yet");
                }
            }
        }
        WatchMessage::Changes { revision, changes }
    }
}

/// Returns the resource name of a store key, for messages.
fn resource_name(store_key: &[u8]) -> String {
    resource(store_key).map_or_else(
        || "a value".to_owned(),
        |(resource, group)| match group {
            "" => resource.to_owned(),
            group => format!("{resource}.{group}"),
        },
    )
}

#[async_trait]
impl Kv for Encrypted {
    async fn range(&self, range: Range) -> Result<RangeResult, Error> {
        let mut found = self.inner.range(range).await?;
        self.encryption.open_all(&mut found.kvs).await?;
        Ok(found)
    }

    async fn page(&self, range: Range) -> Result<RangeResult, Error> {
        let mut found = self.inner.page(range).await?;
        self.encryption.open_all(&mut found.kvs).await?;
        Ok(found)
    }

    async fn txn(&self, mut txn: Txn) -> Result<TxnResult, Error> {
        self.seal(&mut txn.success).await?;
        self.seal(&mut txn.failure).await?;
        let mut response = self.inner.txn(txn).await?;
        self.open(&mut response.results).await?;
        Ok(response)
    }

    async fn txn_by(&self, mut txn: Txn, author: Author) -> Result<TxnResult, Error> {
        self.seal(&mut txn.success).await?;
        self.seal(&mut txn.failure).await?;
        let mut response = self.inner.txn_by(txn, author).await?;
        self.open(&mut response.results).await?;
        Ok(response)
    }

    async fn txn_deferrable(&self, mut txn: Txn, author: Option<Author>) -> Result<TxnResult, Error> {
        self.seal(&mut txn.success).await?;
        self.seal(&mut txn.failure).await?;
        let mut response = self.inner.txn_deferrable(txn, author).await?;
        self.open(&mut response.results).await?;
        Ok(response)
    }

    async fn watch(&self, watch: Watch) -> Result<WatchStream, Error> {
        let encryption = self.encryption.clone();
        let messages = self.inner.watch(watch).await?;
        Ok(Box::pin(messages.then(move |message| {
            let encryption = encryption.clone();
            async move {
                match message {
                    Ok(message) => Ok(encryption.open_changes(message).await),
                    Err(why) => Err(why),
                }
            }
        })))
    }

    async fn read_revision(&self) -> Result<Revision, Error> {
        self.inner.read_revision().await
    }

    async fn lease_grant(&self, id: LeaseId, ttl_s: i64) -> Result<Lease, Error> {
        self.inner.lease_grant(id, ttl_s).await
    }

    async fn lease_revoke(&self, id: LeaseId) -> Result<Revision, Error> {
        self.inner.lease_revoke(id).await
    }

    async fn lease_keep_alive(&self, id: LeaseId) -> Result<Lease, Error> {
        self.inner.lease_keep_alive(id).await
    }

    async fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<Lease, Error> {
        self.inner.lease_time_to_live(id, keys).await
    }

    async fn compact(&self, revision: Revision) -> Result<(), Error> {
        self.inner.compact(revision).await
    }
}
