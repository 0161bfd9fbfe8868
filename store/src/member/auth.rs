//! Authentication, and users and roles: who sends a request, and what that user may do.
//!
//! What users and roles are, and the rules by which they are checked, is in [`auth`](crate::auth). Here is what needs a
//! running member: to hash passwords, to issue tokens, and to wait until this member has applied a change that others
//! know already.

use std::sync::Arc;

use store_client::{Denial, Error, KeyRange, Outage};

use super::Handle;
use super::auth_retry::{retry_if_auth_changes, wait_for_change};
use crate::auth::authorization::Access;
use crate::auth::jwt::Signer;
use crate::auth::password::{Hashed, Hasher};
use crate::auth::{Caller, Change, Credentials, Identity, token};
use crate::limits::{AUTH_ATTEMPTS, NAME_BYTES_MAX};
use crate::machine::command::Command;

/// What etcd says if a member is to sign a token, but has only the public key.
const VERIFY_ONLY: &str = "token signing attempted with verify-only key";

/// What a member has for this part.
pub(super) struct State {
    pub hasher: Hasher,
    /// Signs tokens; `None` if they are simple ones.
    pub signer: Option<Signer>,
}

/// Logging in, users and roles, and what a caller may do.
#[derive(Clone, Copy)]
pub struct Auth<'a> {
    member: &'a Handle,
}

impl<'a> Auth<'a> {
    pub(super) fn of(member: &'a Handle) -> Self {
        Self { member }
    }

    /// Number of valid tokens, as far as this member knows.
    pub fn token_count(self) -> usize {
        self.member.machine().auth().state().tokens.len()
    }

    /// Whether requests must say who sends them: auth is enabled, and this handle does not act for the process that
    /// embeds the store.
    pub(crate) fn is_required(self) -> bool {
        !matches!(self.member.caller(), Caller::Trusted) && self.member.machine().auth().enabled()
    }

    /// Finds the user that credentials belong to.
    pub(crate) async fn identify(self, credentials: Credentials) -> Result<Caller, Error> {
        let machine = self.member.machine();
        let (name, revision, signed) = match &credentials {
            Credentials::None => return Ok(Caller::Nobody),
            Credentials::Token(secret) => match &self.member.shared.auth.signer {
                Some(signer) => {
                    let verified = signer.recognize(&secret.0, self.member.unix_ms() / 1000);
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

    /// The user of a simple token, and the revision of users and roles. Before this member says that it does not know a
    /// token, it makes sure that it has applied the log entry that issued it.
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
        for _ in 0..AUTH_ATTEMPTS {
            let (before, state) = (auth.sequence(), auth.state());
            if !state.enabled {
                return Err(Denial::NotEnabled.into());
            }
            let hashed = state.users.get(name).and_then(|user| user.password.clone());
            if password.len() > NAME_BYTES_MAX || !hasher.compare(hashed, password.to_owned()).await? {
                return Err(Denial::Failed.into());
            }
            if let Some(signer) = signer {
                if auth.state().revision != state.revision {
                    continue;
                }
                let token = signer.sign(name, state.revision, self.member.unix_ms() / 1000);
                return token.ok_or_else(|| Error::Invalid(VERIFY_ONLY.to_owned()));
            }
            let random = token::random();
            let (user, revision) = (name.to_owned(), state.revision);
            let issue = Command::Auth(Change::TokenIssue { user, revision, token: token::id(&random) });
            match self.member.acting_for(Caller::Trusted).propose_once(&issue).await {
                Ok((_, issued)) => return Ok(token::text(&random, issued)),
                // Users changed while the password was compared, so it may not be the password any more.
                Err(Error::Denied(Denial::OldRevision)) => wait_for_change(self.member, before).await,
                Err(error) => return Err(error),
            }
        }
        Err(Error::Outage(Outage::Busy))
    }

    /// Hashes a password. This is slow on purpose, so only root may ask for it.
    pub(crate) async fn hash_password(self, password: String) -> Result<Hashed, Error> {
        self.member.shared.auth.hasher.hash(password).await
    }

    /// Changes users or roles. Whether the caller may is decided when the change is applied.
    pub(crate) async fn change(self, change: Change) -> Result<(), Error> {
        self.member.propose(&Command::Auth(change)).await.map(drop)
    }

    /// Reads users and roles, once this member has applied everything that was acknowledged. `read` refuses callers who
    /// may not see them.
    pub(crate) async fn read<T>(
        self,
        read: impl Fn(&crate::auth::State, &Caller) -> Result<T, Denial>,
    ) -> Result<T, Error> {
        self.member.read_index().await?;
        Ok(read(&self.member.machine().auth().state(), self.member.caller())?)
    }

    /// Is notified after each change of users and roles.
    pub(crate) fn changes(self) -> tokio::sync::watch::Receiver<u64> {
        self.member.machine().auth().changes()
    }

    /// Whether the owner of a watch still may read its keys.
    pub(crate) fn check_watch(self, owner: &Caller, keys: &KeyRange) -> Result<(), Denial> {
        let auth = self.member.machine().auth();
        if !auth.enabled() {
            return Ok(());
        }
        let state = auth.state();
        let Some(identity) = state.require_user(owner)? else { return Ok(()) };
        // The user has another password since, or was deleted and added again.
        if state.users.get(&identity.name).is_some_and(|user| identity.revision < user.since) {
            return Err(Denial::InvalidToken);
        }
        state.rights_now(&identity.name)?.read(keys)
    }

    /// Refuses a caller who may not read or write a range; for work that takes more than one request to Raft or the
    /// state.
    pub(crate) async fn check_keys(self, keys: &KeyRange, access: Access) -> Result<(), Error> {
        retry_if_auth_changes!(self.member, |member| member.auth().check_keys_once(keys, access))
    }

    /// The same, but refuses a caller also if users or roles are changing just now.
    pub(crate) fn check_keys_once(self, keys: &KeyRange, access: Access) -> Result<(), Error> {
        let machine = self.member.machine();
        let checked =
            machine.read_as(self.member.caller(), |rights| Ok(rights.access(keys, access)?), || Ok(()));
        checked.map_err(|failure| self.member.read_error(failure))
    }

    /// Refuses callers without the role root.
    pub(crate) fn require_root(self) -> Result<(), Error> {
        Ok(self.member.machine().auth().state().root(self.member.caller())?)
    }

    /// Refuses callers who did not say which user they are.
    pub(crate) fn require_user(self) -> Result<(), Error> {
        Ok(self.member.machine().auth().state().require_user(self.member.caller()).map(drop)?)
    }
}
