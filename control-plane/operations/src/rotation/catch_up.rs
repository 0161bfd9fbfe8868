//! Lets a server that missed a rotation, for example because its disk was reverted, fetch the current keys
//! from other servers.
//!
//! The outdated server stores an empty value at [`REQUEST`]. An up-to-date server replaces the value with its
//! keys, encrypted with the store CA's key. The outdated server installs the keys and deletes the value. A
//! server that missed a CA rotation cannot reach the store and must rejoin.

use api::Status;
use store_client::{Compare, Kv as _, Op, Revision, Txn};
use tracing::warn;

use super::{
    Key, Rotator, internal, plan,
    state::{self, State},
};

const REQUEST: &str = "/kontiki/rotation/catch-up";

impl Rotator {
    /// Whether this server lacks keys that the other servers have.
    pub(super) fn is_behind(&self, state: &State) -> Result<bool, Status> {
        let completed = if state.is_in_progress() { state.base } else { state.generation() };
        Ok(plan::generation(&self.options.pki_dir)? < completed
            && self.member.raft().status().members.len() > 1)
    }

    /// Performs the next step of the key exchange, as requester or responder. Each step modifies the store
    /// key [`REQUEST`], which wakes the other side.
    pub(super) async fn exchange_keys(&self, state: &State) -> Result<(), Status> {
        let (request, dir) =
            (state::get(&self.member, REQUEST.to_owned()).await?, self.options.pki_dir.clone());
        let revision = request.as_ref().map_or(Revision(0), |request| request.mod_revision);
        let mut outcome = Ok(());
        let step = match (self.is_behind(state)?, request.map(|request| request.value)) {
            (true, None) => {
                warn!(
                    "this server has missed a key rotation; requesting the current keys from the other \
                     servers"
                );
                Op::put(REQUEST, "")
            }
            (true, Some(sealed)) if !sealed.is_empty() => {
                let import = move || plan::import(&dir, &String::from_utf8_lossy(&sealed));
                outcome = self.change_keys(&[Key::Ca, Key::ServiceAccountKey], import).await;
                Op::delete(REQUEST)
            }
            (false, Some(sealed)) if sealed.is_empty() => Op::put(
                REQUEST,
                tokio::task::spawn_blocking(move || plan::export(&dir)).await.map_err(internal)??,
            ),
            (_, _) => return Ok(()),
        };
        let txn = Txn {
            compare: vec![Compare::mod_revision(REQUEST, revision)],
            success: vec![step],
            ..Txn::default()
        };
        self.member.txn(txn).await.map_err(state::unavailable)?;
        outcome.inspect_err(|why| warn!(%why, "cannot install the current keys"))
    }
}
