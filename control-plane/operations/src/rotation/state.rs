//! What the store holds of a rotation. The keys are outside of `/registry/`, which is all that the Kubernetes API reaches.

use api::{Reason, Status};
use serde::{Deserialize, Serialize};
use store_client::{Compare, KeyRange, KeyValue, Kv, Op, Range, Revision, Txn};

use super::{Key, internal};

/// The prefix of all keys of rotations.
pub(super) const PREFIX: &str = "/kontiki/rotation/";
/// The key of the [`State`].
const STATE: &str = "/kontiki/rotation/state";
/// Followed by the id of a member: the generation that its server has confirmed.
const CONFIRMED: &str = "/kontiki/rotation/servers/";

/// The rotation under way, or the last one.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct State {
    pub(super) key: Key,
    /// The generation of the pki directories before the first phase.
    pub(super) base: u64,
    /// Counted from 0.
    pub(super) phase: usize,
    /// The encrypted phases. They are removed when the rotation is complete.
    pub(super) sealed: Option<String>,
    /// When pods will have renewed their tokens, in Unix seconds.
    pub(super) tokens_renewed_at: Option<i64>,
    /// Where the re-encryption of objects goes on.
    pub(super) cursor: String,
    /// The revision at which this was read.
    #[serde(skip)]
    pub(super) revision: Revision,
}

impl State {
    pub(super) async fn read(store: &dyn Kv) -> Result<Option<Self>, Status> {
        let Some(found) = get(store, STATE.to_owned()).await? else { return Ok(None) };
        let state: Self = serde_json::from_slice(&found.value).map_err(internal)?;
        Ok(Some(Self { revision: found.mod_revision, ..state }))
    }

    /// Writes it, unless another command was faster. Then the next request goes on from that one's state.
    pub(super) async fn write(&self, store: &dyn Kv) -> Result<(), Status> {
        let txn = Txn {
            compare: vec![Compare::mod_revision(STATE, self.revision)],
            success: vec![Op::put(STATE, serde_json::to_vec(self).map_err(internal)?)],
            ..Txn::default()
        };
        match store.txn(txn).await.map_err(unavailable)?.succeeded {
            true => Ok(()),
            false => Err(Status::failure(Reason::ServiceUnavailable, "another command has taken this step")),
        }
    }

    pub(super) fn is_under_way(&self) -> bool {
        self.sealed.is_some()
    }

    /// The generation of a pki directory that has taken the current phase.
    pub(super) fn generation(&self) -> u64 {
        self.base + self.phase as u64 + 1
    }
}

/// Records that the server of a member uses the keys of a generation.
pub(super) async fn confirm(store: &dyn Kv, member: u64, generation: u64) -> Result<(), Status> {
    let success = vec![Op::put(format!("{CONFIRMED}{member:x}"), generation.to_string())];
    store.txn(Txn { success, ..Txn::default() }).await.map(drop).map_err(unavailable)
}

pub(super) async fn has_confirmed(store: &dyn Kv, member: u64, generation: u64) -> Result<bool, Status> {
    let found = get(store, format!("{CONFIRMED}{member:x}")).await?;
    Ok(found.is_some_and(|found| found.value[..] == *generation.to_string().as_bytes()))
}

pub(super) async fn get(store: &dyn Kv, key: String) -> Result<Option<KeyValue>, Status> {
    Ok(store.range(Range::new(KeyRange::Key(key.into()))).await.map_err(unavailable)?.kvs.pop())
}

pub(super) fn unavailable(why: store_client::Error) -> Status {
    Status::unavailable(why.to_string())
}
