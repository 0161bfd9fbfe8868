//! Applies and confirms rotation phases on each server. Between rotations, this only watches one key prefix.

use std::{sync::Arc, time::Duration};

use api::Status;
use futures::StreamExt as _;
use retry::Policy;
use store_client::{KeyRange, Kv, Revision, Watch};
use tracing::{debug, error, info};

use super::{
    Key, Rotator, internal, plan,
    state::{self, State},
};
use crate::{certificates::CertificateRole, pki::Pki};

/// Backoff after a failure. A rotation waits for every server.
const RETRY: Policy = retry::REQUEST.up_to(Duration::from_secs(2));
/// How long to wait for components to reload changed key files. The store checks its certificates every ten
/// seconds, and the registry checks the encryption configuration every five.
const SETTLING: Duration = Duration::from_secs(11);

impl Rotator {
    /// Applies rotation phases. Never returns.
    pub async fn follow(self: Arc<Self>) {
        let (mut last_failure, mut backoff) = (String::new(), RETRY.backoff());
        loop {
            if let Err(why) = Box::pin(self.watch(&mut last_failure)).await {
                debug!(%why, "cannot watch the key rotation state");
            }
            backoff.wait().await;
        }
    }

    /// Watches the rotation state and applies each phase. Returns when the watch or a phase fails.
    async fn watch(&self, last_failure: &mut String) -> Result<(), Status> {
        let (store, member): (&dyn Kv, u64) = (&self.member, self.member.member_id().0);
        let keys = KeyRange::prefix(state::PREFIX);
        let watch = Watch::new(keys, Revision(0));
        let mut messages = store.watch(watch).await.map_err(state::unavailable)?;
        // The first message confirms the watch, and triggers the initial read.
        while let Some(message) = messages.next().await {
            message.map_err(state::unavailable)?;
            let Some(state) = State::read(store).await? else { continue };
            self.exchange_keys(&state).await?;
            if !state.is_in_progress() || self.is_behind(&state)? {
                continue;
            }
            // Check the key files as well as the store. After a restore, the store may record that this
            // server confirmed a phase that its files do not reflect.
            if state::has_confirmed(store, member, state.generation()).await?
                && plan::generation(&self.options.pki_dir)? >= state.generation()
            {
                continue;
            }
            if let Err(why) = self.take_phase(&state).await {
                if *last_failure != why.message {
                    error!(%why, key = %state.key, "cannot apply the new keys");
                    last_failure.clone_from(&why.message);
                }
                return Err(why);
            }
            if state.key == Key::EncryptionKey || state.key == Key::Ca && self.members().await?.len() > 1 {
                tokio::time::sleep(SETTLING).await;
            }
            state::confirm(store, member, state.generation()).await?;
            info!(key = %state.key, phase = state.phase + 1, "key rotation phase applied");
        }
        Ok(())
    }

    async fn take_phase(&self, state: &State) -> Result<(), Status> {
        if state.key == Key::EncryptionKey && self.options.has_own_encryption {
            return Err(Status::internal(
                "this server has an --encryption-provider-config, unlike the one that started the \
                 rotation: restart it without that flag",
            ));
        }
        let (key, dir, state) = (state.key, self.options.pki_dir.clone(), state.clone());
        let write = move || {
            let mut phases = plan::open(key, &dir, state.sealed.as_deref().unwrap_or_default())?;
            phases.truncate(state.phase + 1);
            plan::write(&dir, state.base, &phases)
        };
        self.change_keys(&[key], write).await
    }

    /// Runs `write`, a blocking update to the PKI directory, and then reloads `keys`.
    pub(super) async fn change_keys(
        &self,
        keys: &[Key],
        write: impl FnOnce() -> Result<(), Status> + Send + 'static,
    ) -> Result<(), Status> {
        let (options, api, keys) = (self.options.clone(), self.api.clone(), keys.to_vec());
        let taken = tokio::task::spawn_blocking(move || -> Result<Pki, Status> {
            write()?;
            let pki = Pki::load(&options.pki_dir).map_err(internal)?;
            for key in keys {
                match key {
                    Key::Ca => {
                        for role in CertificateRole::by(&options) {
                            role.issue(&options, &pki).map_err(internal)?;
                        }
                        api.reload_certificates().map_err(internal)?;
                    }
                    Key::ServiceAccountKey => {
                        api.replace_service_account_keys(&pki.service_account_keys()).map_err(internal)?
                    }
                    Key::EncryptionKey => {}
                }
            }
            Ok(pki)
        });
        let pki = taken.await.map_err(internal)??;
        (self.on_change)(&pki);
        Ok(())
    }
}
