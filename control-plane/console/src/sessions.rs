//! Storage of sign-in codes and sessions.
//!
//! ```text
//! key    /kontiki/console/{codes,sessions}/OWNER/ID    OWNER: a hash of the user's tenant; ID: a hash of the secrets
//! value  AES-256-GCM of {"credential": ..., "expires": ...}, keyed by another hash of the secrets
//! token  OWNER.SECRET                                  the sign-in code or the session header
//! ```
//!
//! A sign-in code has one secret, its token. A session has two: its token and the browser cookie. Secrets are
//! never stored, so the store and its backups reveal no credentials. No API resource maps to these store
//! keys, so write access to objects cannot be used to forge a session. The hashes include the cluster ID,
//! which changes on restore, so restoring a backup does not revive sessions.

use std::{sync::Arc, time::Duration};

use api::{Reason, Status};
use apiserver::frontend::Credential;
use aws_lc_rs::{aead, digest};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use store_client::{Compare, KeyRange, Kv, LeaseId, Op, Range, Revision, Txn};

use crate::limits;

/// The length of 32 bytes in base64.
const SECRET_LEN: usize = 43;
const CODES: &str = "/kontiki/console/codes/";
const SESSIONS: &str = "/kontiki/console/sessions/";

/// The session store shared by all servers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Sessions {
    pub(crate) kv: Arc<dyn Kv>,
    pub(crate) cluster_id: u64,
}

/// The credential and expiry time of a code or session.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) credential: Credential,
    pub(crate) expires: Timestamp,
    #[serde(skip)]
    lease: LeaseId,
    #[serde(skip)]
    revision: Revision,
}

/// The two secrets of a session.
#[derive(Clone)]
pub(crate) struct Secrets {
    pub(crate) token: String,
    pub(crate) cookie: String,
}

/// The store key and the encryption key of a stored session or sign-in code.
struct RecordKeys {
    owner_prefix: String,
    key: String,
    cipher: aead::LessSafeKey,
}

impl Sessions {
    /// Issues a sign-in code for the credential of `user`. Codes are limited per tenant, because issuing one
    /// writes to the store and requires no permission.
    pub(crate) async fn issue_code(
        &self,
        user: &str,
        credential: Credential,
        now: Timestamp,
    ) -> Result<(String, Timestamp), Status> {
        let code = new_token(user)?;
        let keys = self.keys(CODES, &code, "")?;
        let issued =
            Range::new(KeyRange::prefix(keys.owner_prefix.clone())).configure(|it| it.count_only = true);
        if usize::try_from(with_timeout(self.kv.range(issued)).await?.count)
            .is_ok_and(|count| count >= limits::RECORDS_PER_TENANT_MAX)
        {
            return Err(Status::too_many_requests("too many sign-ins within a minute", 10));
        }
        Ok((code, self.put(&keys, credential, limits::CODE_LIFETIME, now).await?))
    }

    /// Exchanges a code for its credential. Only one attempt succeeds across all servers.
    pub(crate) async fn redeem(&self, code: &str, now: Timestamp) -> Result<Credential, Status> {
        let spent = |status: Status| match status.is(Reason::Unauthorized) {
            true => Status::failure(
                Reason::Unauthorized,
                "the code has expired or was already used: run `kontiki console` again",
            ),
            false => status,
        };
        let keys = self.keys(CODES, code, "").map_err(spent)?;
        // Read first, so that an invalid code causes no write.
        let record = self.get(&keys, now).await.map_err(spent)?;
        // Keep an empty record until its store lease expires, so that used sign-in codes still count toward
        // the tenant's limit.
        let spend = Txn {
            compare: vec![Compare::mod_revision(keys.key.clone(), record.revision)],
            success: vec![keys.put(Bytes::new(), record.lease)],
            ..Txn::default()
        };
        match with_timeout(self.kv.txn(spend)).await?.succeeded {
            true => Ok(record.credential),
            false => Err(spent(signed_out())),
        }
    }

    /// Creates a session. Reuses an existing cookie, because the browser's other sessions on this host depend
    /// on it.
    pub(crate) async fn begin(
        &self,
        user: &str,
        credential: Credential,
        cookie: Option<&str>,
        now: Timestamp,
    ) -> Result<(Secrets, Timestamp), Status> {
        let cookie = match cookie.filter(|cookie| is_secret(cookie)) {
            Some(cookie) => cookie.to_owned(),
            None => new_secret()?,
        };
        let token = new_token(user)?;
        let keys = self.keys(SESSIONS, &token, &cookie)?;
        let expires = self.put(&keys, credential, limits::SESSION_LIFETIME, now).await?;
        self.end_oldest(&keys.owner_prefix).await?;
        Ok((Secrets { token, cookie }, expires))
    }

    /// Looks up a session. Fails with 401 if it does not exist, or 503 if the store is unavailable.
    pub(crate) async fn find(&self, secrets: &Secrets, now: Timestamp) -> Result<Record, Status> {
        let keys = self.keys(SESSIONS, &secrets.token, &secrets.cookie)?;
        self.get(&keys, now).await
    }

    /// Ends a session on all servers.
    pub(crate) async fn end(&self, record: &Record) -> Result<(), Status> {
        with_timeout(self.kv.lease_revoke(record.lease)).await.map(drop)
    }

    fn keys(&self, prefix: &str, token: &str, cookie: &str) -> Result<RecordKeys, Status> {
        let parts = token.split_once('.').filter(|(owner, secret)| is_secret(owner) && is_secret(secret));
        let (owner, _) = parts.ok_or_else(signed_out)?;
        let hash = |purpose: &str| {
            let text = format!("{purpose}\n{prefix}\n{}\n{token}\n{cookie}", self.cluster_id);
            digest::digest(&digest::SHA256, text.as_bytes())
        };
        let owner_prefix = format!("{prefix}{owner}/");
        let key = format!("{owner_prefix}{}", URL_SAFE_NO_PAD.encode(hash("id")));
        let cipher = aead::UnboundKey::new(&aead::AES_256_GCM, hash("key").as_ref());
        Ok(RecordKeys {
            owner_prefix,
            key,
            cipher: aead::LessSafeKey::new(cipher.map_err(Status::internal)?),
        })
    }

    async fn get(&self, keys: &RecordKeys, now: Timestamp) -> Result<Record, Status> {
        let found =
            with_timeout(self.kv.range(Range::new(KeyRange::Key(Bytes::from(keys.key.clone()))))).await?;
        let stored = found.kvs.first().ok_or_else(signed_out)?;
        let mut sealed = stored.value.to_vec();
        let json = keys.cipher.open_in_place(nonce(), aead::Aad::empty(), &mut sealed);
        let record: Record =
            api::json::from_slice(json.map_err(|_| signed_out())?).map_err(|_| signed_out())?;
        // Check the expiry time explicitly. The record's store lease only serves to delete it eventually, and
        // a change of store leader may extend that lease.
        if now < record.expires {
            Ok(Record { lease: stored.lease, revision: stored.mod_revision, ..record })
        } else {
            Err(signed_out())
        }
    }

    async fn put(
        &self,
        keys: &RecordKeys,
        credential: Credential,
        lifetime: Duration,
        now: Timestamp,
    ) -> Result<Timestamp, Status> {
        let longest = now.checked_add(lifetime).map_err(Status::internal)?;
        let expires = credential.expires().map_or(longest, |own| own.min(longest));
        let record = Record { credential, expires, lease: LeaseId(0), revision: Revision(0) };
        let mut value = serde_json::to_vec(&record).map_err(Status::internal)?;
        keys.cipher
            .seal_in_place_append_tag(nonce(), aead::Aad::empty(), &mut value)
            .map_err(Status::internal)?;
        let ttl_s = (expires.as_second() - now.as_second()).max(0) + 1;
        let lease = with_timeout(self.kv.lease_grant(LeaseId(0), ttl_s)).await?.id;
        let put = keys.put(value.into(), lease);
        with_timeout(self.kv.txn(Txn { success: vec![put], ..Txn::default() })).await?;
        Ok(expires)
    }

    async fn end_oldest(&self, owner_prefix: &str) -> Result<(), Status> {
        let range = Range::new(KeyRange::prefix(owner_prefix.to_owned())).configure(|it| it.keys_only = true);
        let mut all = with_timeout(self.kv.range(range)).await?.kvs;
        all.sort_by_key(|record| std::cmp::Reverse(record.create_revision));
        for old in all.into_iter().skip(limits::RECORDS_PER_TENANT_MAX) {
            // Ignore errors. Another server may have revoked the lease already, and any other failure is
            // retried at the next sign-in.
            _ = with_timeout(self.kv.lease_revoke(old.lease)).await;
        }
        Ok(())
    }
}

impl RecordKeys {
    fn put(&self, value: Bytes, lease: LeaseId) -> Op {
        let key = self.key.clone().into();
        Op::Put { key, value, lease, prev_kv: false, ignore_value: false, ignore_lease: false }
    }
}

/// The error for a request without a valid session.
pub(crate) fn signed_out() -> Status {
    Status::failure(Reason::Unauthorized, "not signed in: run `kontiki console`")
}

/// A constant nonce is safe because each key encrypts only one value.
fn nonce() -> aead::Nonce {
    aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN])
}

fn new_token(user: &str) -> Result<String, Status> {
    let owner =
        URL_SAFE_NO_PAD.encode(digest::digest(&digest::SHA256, api::identity::tenant_of(user).as_bytes()));
    Ok(format!("{owner}.{}", new_secret()?))
}

fn new_secret() -> Result<String, Status> {
    let mut bytes = [0; 32];
    aws_lc_rs::rand::fill(&mut bytes).map_err(Status::internal)?;
    Ok(URL_SAFE_NO_PAD.encode(bytes))
}

fn is_secret(text: &str) -> bool {
    text.len() == SECRET_LEN && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

async fn with_timeout<T>(work: impl Future<Output = Result<T, store_client::Error>>) -> Result<T, Status> {
    match tokio::time::timeout(limits::STORE_TIMEOUT, work).await {
        Ok(done) => done.map_err(|why| Status::unavailable(format!("store request failed: {why}"))),
        Err(_) => Err(Status::unavailable("store request timed out")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sessions() -> Sessions {
        Sessions { kv: Arc::new(store_client::memory::MemoryKv::new()), cluster_id: 1 }
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn credential() -> Credential {
        Credential::token("the-bearer-token".into())
    }

    fn code_of<T>(outcome: Result<T, Status>) -> u16 {
        outcome.map_or_else(|status| status.code, |_| 200)
    }

    #[tokio::test]
    async fn a_code_works_once_and_for_a_minute() {
        let sessions = sessions();
        let (code, _) = sessions.issue_code("ann", credential(), at(0)).await.unwrap();
        assert_eq!(code_of(sessions.redeem(&code, at(60)).await), 401);
        let as_session = Secrets { token: code.clone(), cookie: String::new() };
        assert_eq!(code_of(sessions.find(&as_session, at(1)).await), 401);
        assert_eq!(code_of(sessions.redeem(&code, at(59)).await), 200);
        assert_eq!(code_of(sessions.redeem(&code, at(59)).await), 401);
    }

    #[tokio::test]
    async fn used_codes_count_toward_the_limit() {
        let sessions = sessions();
        for _ in 0..limits::RECORDS_PER_TENANT_MAX {
            let (code, _) = sessions.issue_code("ann", credential(), at(0)).await.unwrap();
            sessions.redeem(&code, at(0)).await.unwrap();
        }
        assert_eq!(code_of(sessions.issue_code("ann", credential(), at(0)).await), 429);
        assert_eq!(code_of(sessions.issue_code("bob", credential(), at(0)).await), 200);
    }

    #[tokio::test]
    async fn a_session_needs_both_secrets_and_its_own_cluster() {
        let sessions = sessions();
        let (own, _) = sessions.begin("ann", credential(), None, at(0)).await.unwrap();
        let (other, _) = sessions.begin("ann", credential(), None, at(0)).await.unwrap();
        let mixed = Secrets { token: own.token.clone(), cookie: other.cookie.clone() };
        assert_eq!(code_of(sessions.find(&mixed, at(1)).await), 401);
        let restored = Sessions { cluster_id: 2, ..sessions.clone() };
        assert_eq!(code_of(restored.find(&own, at(1)).await), 401);

        sessions.end(&sessions.find(&own, at(1)).await.unwrap()).await.unwrap();
        assert_eq!(code_of(sessions.find(&own, at(1)).await), 401);
        assert_eq!(code_of(sessions.find(&other, at(1)).await), 200);
        assert_eq!(code_of(sessions.find(&other, at(12 * 3600)).await), 401);
    }

    #[tokio::test]
    async fn a_session_expires_with_its_credential() {
        let token = format!("a.{}.c", URL_SAFE_NO_PAD.encode(r#"{"exp":300}"#));
        let (_, expires) = sessions().begin("ann", Credential::token(token), None, at(0)).await.unwrap();
        assert_eq!(expires, at(300));
    }

    #[tokio::test]
    async fn stored_sessions_are_limited_and_contain_no_secrets() {
        let sessions = sessions();
        let (bobs, _) = sessions.begin("bob", credential(), None, at(0)).await.unwrap();
        let (first, _) = sessions.begin("ann", credential(), None, at(0)).await.unwrap();
        for _ in 0..limits::RECORDS_PER_TENANT_MAX {
            sessions.begin("ann", credential(), None, at(0)).await.unwrap();
        }
        assert_eq!(code_of(sessions.find(&first, at(1)).await), 401);
        assert_eq!(code_of(sessions.find(&bobs, at(1)).await), 200);
        let stored = sessions.kv.range(Range::new(KeyRange::prefix(SESSIONS))).await.unwrap().kvs;
        assert_eq!(stored.len(), limits::RECORDS_PER_TENANT_MAX + 1);
        let all = format!("{stored:?}");
        assert!(
            !all.contains("the-bearer-token") && !all.contains(&bobs.cookie) && !all.contains(&bobs.token)
        );
    }

    #[tokio::test]
    async fn more_service_accounts_do_not_get_more_codes() {
        let sessions = sessions();
        for number in 0..=limits::RECORDS_PER_TENANT_MAX {
            let account = api::identity::service_account_user("shop", &format!("a{number}"));
            let issued = sessions.issue_code(&account, credential(), at(0)).await;
            assert_eq!(issued.is_ok(), number < limits::RECORDS_PER_TENANT_MAX);
        }
    }
}
