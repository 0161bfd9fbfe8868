//! Rotation state in the store. Its keys are outside `/registry/`, so the Kubernetes API cannot access them.

use api::{Reason, Status};
use serde::{Deserialize, Serialize};
use store_client::{Compare, KeyRange, KeyValue, Kv, Op, Range, Revision, Txn};

use super::{Key, internal};

/// Store key prefix for all rotation state.
pub(super) const PREFIX: &str = "/kontiki/rotation/";
/// The store key that holds the [`State`].
const STATE: &str = "/kontiki/rotation/state";
/// The store key prefix under which each server records the key generation that it has confirmed. The
/// server's member ID follows the prefix.
const CONFIRMED: &str = "/kontiki/rotation/servers/";

/// The current or most recent rotation.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct State {
    pub(super) key: Key,
    /// The generation of the PKI directories before this rotation. A directory's generation counts all
    /// rotation phases that were ever applied to it.
    pub(super) base: u64,
    /// Zero-based index of the current phase.
    pub(super) phase: usize,
    /// The key files of all rotation phases, encrypted. They are removed when the rotation is complete.
    pub(super) sealed: Option<String>,
    /// When pods will have renewed their tokens, in Unix seconds.
    pub(super) tokens_renewed_at: Option<i64>,
    /// Position at which re-encryption resumes.
    pub(super) cursor: String,
    /// The store revision at which this state was read.
    #[serde(skip)]
    pub(super) revision: Revision,
}

impl State {
    pub(super) async fn read(store: &dyn Kv) -> Result<Option<Self>, Status> {
        let Some(found) = get(store, STATE.to_owned()).await? else { return Ok(None) };
        let state: Self = api::json::from_slice(&found.value).map_err(internal)?;
        Ok(Some(Self { revision: found.mod_revision, ..state }))
    }

    /// Writes the state, and fails if a concurrent `kontiki rotate` command changed it first. The next
    /// request then continues from the state that the other command wrote.
    pub(super) async fn write(&self, store: &dyn Kv) -> Result<(), Status> {
        let txn = Txn {
            compare: vec![Compare::mod_revision(STATE, self.revision)],
            success: vec![Op::put(STATE, serde_json::to_vec(self).map_err(internal)?)],
            ..Txn::default()
        };
        match store.txn(txn).await.map_err(unavailable)?.succeeded {
            true => Ok(()),
            false => Err(Status::failure(Reason::ServiceUnavailable, "concurrent rotation state update")),
        }
    }

    pub(super) fn is_in_progress(&self) -> bool {
        self.sealed.is_some()
    }

    /// Returns the generation of a PKI directory after the current phase is applied.
    pub(super) fn generation(&self) -> u64 {
        self.base + self.phase as u64 + 1
    }
}

/// Records that the server with this member ID is using the keys of `generation`.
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
