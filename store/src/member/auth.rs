//! Authentication, authorization, and management of users and roles.
//!
//! The data model and rules are in [`auth`](crate::auth). This module contains the parts that need a running
//! member: hashing passwords, issuing tokens, and waiting for auth changes to be applied locally.

use std::sync::Arc;

use raft::Urgency;
use store_client::{Denial, Error, KeyRange, Outage};
use tokio::time::Instant;

use super::Handle;
use super::auth_retry::{retry_if_auth_changes, wait_for_change};
use crate::auth::authorization::Access;
use crate::auth::jwt::Signer;
use crate::auth::password::{Hasher, PasswordHash};
use crate::auth::{Caller, Change, Credentials, Identity, token};
use crate::limits::{NAME_BYTES_MAX, TOKENS_MAX, TOKENS_PER_COMMAND_MAX};
use crate::machine::command::Command;

/// etcd's error message for signing a token without a private key.
const VERIFY_ONLY: &str = "token signing attempted with verify-only key";

/// The member's password hasher and token signer.
pub(super) struct State {
    pub hasher: Hasher,
    /// The JWT signer, or `None` with simple tokens.
    pub signer: Option<Signer>,
}

/// The API for login, users, roles and permission checks.
#[derive(Clone, Copy)]
pub struct Auth<'a> {
    member: &'a Handle,
}

impl<'a> Auth<'a> {
    pub(super) fn of(member: &'a Handle) -> Self {
        Self { member }
    }

    /// Returns the number of valid tokens in this member's local state.
    pub fn token_count(self) -> usize {
        self.member.machine().auth().state().tokens.len()
    }

    /// Whether requests must be authenticated: auth is enabled and the handle's caller is not the embedding
    /// process.
    pub(crate) fn is_required(self) -> bool {
        !matches!(self.member.caller(), Caller::Trusted) && self.member.machine().auth().enabled()
    }

    /// Resolves credentials to a caller.
    pub(crate) async fn identify(self, credentials: Credentials) -> Result<Caller, Error> {
        let machine = self.member.machine();
        let (name, revision, signed) = match &credentials {
            Credentials::None => return Ok(Caller::Anonymous),
            // Simple tokens from before the option was set, or from another member, are invalid too.
            Credentials::Token(_) if self.are_tokens_disabled() => return Err(Denial::InvalidToken.into()),
            Credentials::Token(secret) => match &self.member.shared.auth.signer {
                Some(signer) => {
                    let verified = signer.verify(&secret.0, self.member.unix_ms() / 1000);
                    let (name, revision) = verified.ok_or(Denial::InvalidToken)?;
                    (name, revision, true)
                }
                None => {
                    let (id, issued) = token::parse(&secret.0).ok_or(Denial::InvalidToken)?;
                    let (name, revision) = self.user_of_token(id, issued).await?;
                    machine.tokens().used(id);
                    (name, revision, false)
                }
            },
            Credentials::CommonName(name) => (name.clone(), machine.auth().state().revision, false),
        };
        Ok(Caller::User(Arc::new(Identity { name, revision, credentials, signed })))
    }

    fn are_tokens_disabled(self) -> bool {
        self.member.options().auth_token == crate::TokenKind::Disabled
    }

    /// Returns a simple token's user and the auth revision. Before rejecting an unknown token, ensures that
    /// the log entry that issued it has been applied.
    async fn user_of_token(self, id: token::TokenId, issued: u64) -> Result<(String, u64), Error> {
        if let Some(known) = self.known_token(id, issued) {
            return Ok(known);
        }
        if issued > self.member.raft().status().applied.0 {
            self.member.read_index().await?;
        }
        Ok(self.known_token(id, issued).ok_or(Denial::InvalidToken)?)
    }

    fn known_token(self, id: token::TokenId, issued: u64) -> Option<(String, u64)> {
        let state = self.member.machine().auth().state();
        let token = state.tokens.get(&id).filter(|token| token.issued == issued)?;
        Some((token.user.clone(), state.revision))
    }

    /// Logs a user in: checks the password, and returns a new token.
    pub(crate) async fn authenticate(self, name: &str, password: &str) -> Result<String, Error> {
        self.member.read_index().await?;
        let auth = self.member.machine().auth();
        let State { hasher, signer } = &self.member.shared.auth;
        let (mut verified, mut deadline) = (None, None);
        while deadline.is_none_or(|deadline| Instant::now() < deadline) {
            let (before, state) = (auth.sequence(), auth.state());
            if !state.enabled {
                return Err(Denial::NotEnabled.into());
            }
            if self.are_tokens_disabled() {
                return Err(Denial::Failed.into());
            }
            let hashed = state.users.get(name).and_then(|user| user.password.clone());
            // Hashing is slow, so repeat it only if this user's password has changed meanwhile.
            if verified.is_none() || verified != hashed {
                if password.len() > NAME_BYTES_MAX
                    || !hasher.compare(hashed.clone(), password.to_owned()).await?
                {
                    return Err(Denial::Failed.into());
                }
                verified = hashed;
                deadline = deadline.or(Some(Instant::now() + self.member.options().request_timeout()));
                continue;
            }
            if let Some(signer) = signer {
                let token = signer.sign(name, state.revision, self.member.unix_ms() / 1000);
                return token.ok_or_else(|| Error::Invalid(VERIFY_ONLY.to_owned()));
            }
            self.evict_idle_tokens().await?;
            let random = token::random();
            let (user, revision) = (name.to_owned(), state.revision);
            let issue = Command::Auth(Change::TokenIssue { user, revision, token: token::id(&random) });
            match self.member.acting_for(Caller::Trusted).propose_once(&issue, Urgency::Immediate).await {
                Ok((_, issued)) => return Ok(token::text(&random, issued)),
                // Users or roles have changed, so retry in case the password changed too.
                Err(Error::Denied(Denial::OldRevision)) => wait_for_change(self.member, before).await,
                Err(error) => return Err(error),
            }
        }
        Err(Error::Outage(Outage::Busy))
    }

    /// Expires the longest idle tokens shortly before the limit, which leaves room for concurrent logins.
    async fn evict_idle_tokens(self) -> Result<(), Error> {
        let tokens = self.member.machine().tokens().to_evict(TOKENS_MAX, TOKENS_PER_COMMAND_MAX);
        if tokens.is_empty() {
            return Ok(());
        }
        let expire =
            Command::Auth(Change::TokensExpire { term: self.member.leadership_now().term.0, tokens });
        self.member.acting_for(Caller::Trusted).propose_once(&expire, Urgency::Immediate).await.map(drop)
    }

    /// Hashes a password. Deliberately slow, so only root may request it.
    pub(crate) async fn hash_password(self, password: String) -> Result<PasswordHash, Error> {
        self.member.shared.auth.hasher.hash(password).await
    }

    /// Changes users or roles. The caller is authorized when the change is applied.
    pub(crate) async fn change(self, change: Change) -> Result<(), Error> {
        self.member.propose(&Command::Auth(change)).await.map(drop)
    }

    /// Performs a linearizable read of users and roles. `read` must authorize the caller.
    pub(crate) async fn read<T>(
        self,
        read: impl Fn(&crate::auth::State, &Caller) -> Result<T, Denial>,
    ) -> Result<T, Error> {
        self.member.read_index().await?;
        Ok(read(&self.member.machine().auth().state(), self.member.caller())?)
    }

    /// Subscribes to changes of users and roles.
    pub(crate) fn changes(self) -> tokio::sync::watch::Receiver<u64> {
        self.member.machine().auth().changes()
    }

    /// Checks that the owner of a watch may still read its keys.
    pub(crate) fn check_watch(self, owner: &Caller, keys: &KeyRange) -> Result<(), Denial> {
        let auth = self.member.machine().auth();
        if !auth.enabled() {
            return Ok(());
        }
        let state = auth.state();
        let Some(identity) = state.require_user(owner)? else { return Ok(()) };
        // A token ends when the password changes or the user is recreated. A certificate does not.
        let has_token = !matches!(identity.credentials, Credentials::CommonName(_));
        if has_token && state.users.get(&identity.name).is_some_and(|user| identity.revision < user.since) {
            return Err(Denial::InvalidToken);
        }
        state.current_permissions(&identity.name)?.read(keys)
    }

    /// Checks the caller's access to a range, for operations that span several proposals or reads.
    pub(crate) async fn check_keys(self, keys: &KeyRange, access: Access) -> Result<(), Error> {
        retry_if_auth_changes!(self.member, |member| member.auth().check_keys_once(keys, access))
    }

    /// Like `check_keys`, but fails instead of retrying if users or roles are changing.
    pub(crate) fn check_keys_once(self, keys: &KeyRange, access: Access) -> Result<(), Error> {
        let machine = self.member.machine();
        let checked = machine.read_as(
            self.member.caller(),
            |permissions| Ok(permissions.access(keys, access)?),
            || Ok(()),
        );
        checked.map_err(|failure| self.member.read_error(failure))
    }

    /// Requires the root role.
    pub(crate) fn require_root(self) -> Result<(), Error> {
        debug_assert!(self.member.is_ready(), "S11: a starting member does not know who is root");
        Ok(self.member.machine().auth().state().root(self.member.caller())?)
    }

    /// Requires the root role after the data was read, because the member may have applied changes to users
    /// and roles since the call was authorized (invariant S11).
    pub(crate) async fn require_root_after_read(self) -> Result<(), Error> {
        // A change reaches the database before it is published, so the read may already have seen its batch.
        let auth = self.member.machine().auth();
        let sequence = auth.sequence();
        if !sequence.is_multiple_of(2) {
            wait_for_change(self.member, sequence).await;
            // Installing a Raft snapshot can outlast the wait, and may enable auth.
            if auth.sequence() == sequence && !auth.state().enabled {
                return Err(Error::Outage(Outage::Busy));
            }
        }
        self.require_root()
    }

    /// Rejects anonymous callers.
    pub(crate) fn require_user(self) -> Result<(), Error> {
        Ok(self.member.machine().auth().state().require_user(self.member.caller()).map(drop)?)
    }
}
