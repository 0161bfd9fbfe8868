//! Refuses uploads that lack the data which they declare.
//!
//! A backup skips every blob that is indexed, and `restic check` reads no file contents. One false blob would
//! therefore spoil, unnoticed, each later backup that has the real one, even on another node. So every blob of a
//! pack must match its ID, and an index file must match the headers of its packs.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use operations::backup::hex;
use parking_lot::Mutex;
use tokio::{sync::Semaphore, task::spawn_blocking};

use super::{
    Storage,
    format::{Blob, MasterKey, Pack, header_range},
};
use crate::Error;

/// How much content is verified before other uploads get a turn, unless a single tree is larger.
const BATCH_BYTES: u64 = 32 << 20;
/// What a small blob counts toward a batch, for setting up the ciphers and the decompressor.
const BLOB_BYTES_MIN: u64 = 16 << 10;
/// Maximum number of packs per repository whose progress is remembered. restic uploads five at once.
const UNFINISHED_MAX: usize = 64;
/// The number of headers that are downloaded at once. An index file can list thousands of packs.
const DOWNLOADS_MAX: usize = 64;

/// Verifies the packs of one repository.
pub(super) struct Verifier {
    key: Arc<MasterKey>,
    /// The number of verified blobs in each unfinished pack. A pack can expand to many gigabytes, so its request
    /// can time out. restic then repeats the upload.
    progress: Mutex<BTreeMap<String, usize>>,
}

impl Verifier {
    pub(super) fn new(key: Arc<MasterKey>) -> Self {
        Self { key, progress: Mutex::default() }
    }

    /// Verifies the blobs of the pack whose hash is `id`. After a cancellation, the next call continues the work.
    pub(super) async fn verify_pack(
        &self,
        cores: &Arc<Semaphore>,
        id: &str,
        pack: Bytes,
        blobs: Vec<Blob>,
    ) -> Result<(), Error> {
        if blobs.iter().any(Blob::is_too_large) {
            return Err(Error::InvalidUpload("a chunk or a directory listing is too large"));
        }
        let (blobs, mut verified) = (Arc::new(blobs), self.progress.lock().get(id).copied().unwrap_or(0));
        while verified < blobs.len() {
            let core = cores.clone().acquire_owned().await;
            let (key, pack, blobs) = (self.key.clone(), pack.clone(), blobs.clone());
            let verify = move || {
                let (_core, batch) = (core, first_batch(&blobs[verified..]));
                batch.iter().all(|blob| key.is_intact(&pack, blob)).then_some(batch.len())
            };
            verified += spawn_blocking(verify)
                .await?
                .ok_or(Error::InvalidUpload("a chunk does not match its hash"))?;
            let mut progress = self.progress.lock();
            if progress.len() >= UNFINISHED_MAX && !progress.contains_key(id) {
                progress.pop_first();
            }
            progress.insert(id.to_owned(), verified);
        }
        self.progress.lock().remove(id);
        Ok(())
    }
}

impl Storage {
    /// Compares the packs of an index file with the stored ones. restic uploads packs before their index.
    pub(super) async fn verify_index(
        &self,
        volume: &str,
        key: &MasterKey,
        packs: Vec<Pack>,
    ) -> Result<(), Error> {
        let verify = |pack: Pack| async move {
            let (id, range) = (hex(&pack.id.0), header_range(&pack.blobs));
            // One more byte reveals a longer pack, whose real header is elsewhere.
            let part =
                self.stream(&format!("{volume}/data/{}/{id}", &id[..2]), range.start..range.end + 1).await?;
            if let Some(part) = part.filter(|part| part.range == range)
                && key.read_header(&part.chunks.try_collect::<Vec<_>>().await?.concat()) == Some(pack.blobs)
            {
                return Ok(());
            }
            Err(Error::InvalidUpload("it lists a pack that is missing or has other contents"))
        };
        stream::iter(packs).map(verify).buffer_unordered(DOWNLOADS_MAX).boxed().try_collect().await
    }
}

/// Returns the first blobs that together reach [`BATCH_BYTES`], or all of them.
fn first_batch(blobs: &[Blob]) -> &[Blob] {
    let mut bytes = 0;
    let last = blobs.iter().position(|blob| {
        bytes += blob.content_bytes().max(BLOB_BYTES_MIN);
        bytes >= BATCH_BYTES
    });
    last.map_or(blobs, |last| &blobs[..=last])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::forgery::Forger;

    #[tokio::test]
    async fn a_canceled_verification_is_continued() {
        let (forger, cores) = (Forger::random(), Arc::new(Semaphore::new(1)));
        let key = Arc::new(MasterKey::parse(forger.master_key.to_string().as_bytes()).unwrap());
        let blob = forger.blob(&vec![0; BATCH_BYTES as usize / 4], true);
        let mut pack = forger.pack(&vec![blob; 5]).content;
        let verifier = Verifier::new(key.clone());
        let verify = |id, pack: &[u8]| {
            verifier.verify_pack(&cores, id, pack.to_vec().into(), key.read_pack(pack).unwrap())
        };
        // The semaphore is fair, so `stop` gets the only core after the first batch, and keeps it.
        let busy = cores.acquire().await;
        let stop = async {
            let mut turn = std::pin::pin!(cores.acquire());
            assert!(futures::poll!(&mut turn).is_pending());
            drop(busy);
            let _core = turn.await;
            while verifier.progress.lock().is_empty() {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            biased;
            result = verify("a", &pack) => panic!("finished too early: {result:?}"),
            () = stop => {}
        }
        // Damage shows which blobs are read again.
        pack[0] ^= 1;
        assert!(verify("b", &pack).await.is_err());
        verify("a", &pack).await.unwrap();
        assert!(verifier.progress.lock().is_empty());
    }
}
