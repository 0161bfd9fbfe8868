//! Codes and sessions, as the store keeps them.
//!
//! ```text
//! key    /kontiki/console/{codes,sessions}/OWNER/ID    OWNER: a hash of the user's tenant; ID: a hash of the secrets
//! value  AES-256-GCM of {"credential": ..., "expires": ...}, under another hash of the secrets
//! token  OWNER.SECRET                                  the code, or what the page sends in a header
//! ```
//!
//! The secrets of a code are its token; those of a session are its token and the browser's cookie. Neither is stored, so the store
//! and its backups reveal no credential. No resource of the API lies at these keys, so no right to write objects forges a session.
//! The hashes also cover the id of the cluster, which a restore changes: a backup brings no session back.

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

/// The records of all servers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Sessions {
    pub(crate) kv: Arc<dyn Kv>,
    pub(crate) cluster_id: u64,
}

/// What a code or a session stands for.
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

/// Where a record is, and what opens it.
struct Place {
    owner_prefix: String,
    key: String,
    cipher: aead::LessSafeKey,
}

impl Sessions {
    /// Makes a code that stands for the credential of `user`. That takes no right and writes to the store, so a tenant gets only few
    /// within their lifetime.
    pub(crate) async fn issue_code(
        &self,
        user: &str,
        credential: Credential,
        now: Timestamp,
    ) -> Result<(String, Timestamp), Status> {
        let code = new_token(user)?;
        let place = self.place(CODES, &code, "")?;
        let issued = Range { count_only: true, ..Range::new(KeyRange::prefix(place.owner_prefix.clone())) };
        if usize::try_from(in_time(self.kv.range(issued)).await?.count)
            .is_ok_and(|count| count >= limits::RECORDS_PER_TENANT_MAX)
        {
            return Err(Status::too_many_requests("too many sign-ins within a minute", 10));
        }
        Ok((code, self.put(&place, credential, limits::CODE_LIFETIME, now).await?))
    }

    /// The credential of a code. Of all who try, on whichever server, one gets it.
    pub(crate) async fn redeem(&self, code: &str, now: Timestamp) -> Result<Credential, Status> {
        let spent = |status: Status| match status.is(Reason::Unauthorized) {
            true => Status::failure(
                Reason::Unauthorized,
                "the code was used or has expired: run `kontiki console` again",
            ),
            false => status,
        };
        let place = self.place(CODES, code, "").map_err(spent)?;
        // A read first, so that a wrong code costs no write.
        let record = self.get(&place, now).await.map_err(spent)?;
        // It stays, empty, until its lease ends: a code that was used counts too.
        let spend = Txn {
            compare: vec![Compare::mod_revision(place.key.clone(), record.revision)],
            success: vec![place.put(Bytes::new(), record.lease)],
            ..Txn::default()
        };
        match in_time(self.kv.txn(spend)).await?.succeeded {
            true => Ok(record.credential),
            false => Err(spent(signed_out())),
        }
    }

    /// Begins a session. A browser that has a cookie keeps it: its other sessions on this host need it.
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
        let place = self.place(SESSIONS, &token, &cookie)?;
        let expires = self.put(&place, credential, limits::SESSION_LIFETIME, now).await?;
        self.end_oldest(&place.owner_prefix).await?;
        Ok((Secrets { token, cookie }, expires))
    }

    /// The record of a session; 401 if there is none, 503 if the store does not answer.
    pub(crate) async fn find(&self, secrets: &Secrets, now: Timestamp) -> Result<Record, Status> {
        let place = self.place(SESSIONS, &secrets.token, &secrets.cookie)?;
        self.get(&place, now).await
    }

    /// Ends a session on all servers.
    pub(crate) async fn end(&self, record: &Record) -> Result<(), Status> {
        in_time(self.kv.lease_revoke(record.lease)).await.map(drop)
    }

    fn place(&self, prefix: &str, token: &str, cookie: &str) -> Result<Place, Status> {
        let parts = token.split_once('.').filter(|(owner, secret)| is_secret(owner) && is_secret(secret));
        let (owner, _) = parts.ok_or_else(signed_out)?;
        let hash = |purpose: &str| {
            let text = format!("{purpose}\n{prefix}\n{}\n{token}\n{cookie}", self.cluster_id);
            digest::digest(&digest::SHA256, text.as_bytes())
        };
        let owner_prefix = format!("{prefix}{owner}/");
        let key = format!("{owner_prefix}{}", URL_SAFE_NO_PAD.encode(hash("id")));
        let cipher = aead::UnboundKey::new(&aead::AES_256_GCM, hash("key").as_ref());
        Ok(Place { owner_prefix, key, cipher: aead::LessSafeKey::new(cipher.map_err(Status::internal)?) })
    }

    async fn get(&self, place: &Place, now: Timestamp) -> Result<Record, Status> {
        let found = in_time(self.kv.range(Range::new(KeyRange::Key(Bytes::from(place.key.clone()))))).await?;
        let stored = found.kvs.first().ok_or_else(signed_out)?;
        let mut sealed = stored.value.to_vec();
        let json = place.cipher.open_in_place(nonce(), aead::Aad::empty(), &mut sealed);
        let record: Record =
            serde_json::from_slice(json.map_err(|_| signed_out())?).map_err(|_| signed_out())?;
        // The lease only removes the record: a new leader of the store may prolong it.
        if now < record.expires {
            Ok(Record { lease: stored.lease, revision: stored.mod_revision, ..record })
        } else {
            Err(signed_out())
        }
    }

    async fn put(
        &self,
        place: &Place,
        credential: Credential,
        lifetime: Duration,
        now: Timestamp,
    ) -> Result<Timestamp, Status> {
        let longest = now.checked_add(lifetime).map_err(Status::internal)?;
        let expires = credential.expires().map_or(longest, |own| own.min(longest));
        let record = Record { credential, expires, lease: LeaseId(0), revision: Revision(0) };
        let mut value = serde_json::to_vec(&record).map_err(Status::internal)?;
        place
            .cipher
            .seal_in_place_append_tag(nonce(), aead::Aad::empty(), &mut value)
            .map_err(Status::internal)?;
        let ttl_s = (expires.as_second() - now.as_second()).max(0) + 1;
        let lease = in_time(self.kv.lease_grant(LeaseId(0), ttl_s)).await?.id;
        let put = place.put(value.into(), lease);
        in_time(self.kv.txn(Txn { success: vec![put], ..Txn::default() })).await?;
        Ok(expires)
    }

    async fn end_oldest(&self, owner_prefix: &str) -> Result<(), Status> {
        let range = Range { keys_only: true, ..Range::new(KeyRange::prefix(owner_prefix.to_owned())) };
        let mut all = in_time(self.kv.range(range)).await?.kvs;
        all.sort_by_key(|record| std::cmp::Reverse(record.create_revision));
        for old in all.into_iter().skip(limits::RECORDS_PER_TENANT_MAX) {
            // Another server may have been faster. Otherwise the next record tries again.
            _ = in_time(self.kv.lease_revoke(old.lease)).await;
        }
        Ok(())
    }
}

impl Place {
    fn put(&self, value: Bytes, lease: LeaseId) -> Op {
        let key = self.key.clone().into();
        Op::Put { key, value, lease, prev_kv: false, ignore_value: false, ignore_lease: false }
    }
}

/// The answer to a request without a session.
pub(crate) fn signed_out() -> Status {
    Status::failure(Reason::Unauthorized, "not signed in: run `kontiki console`")
}

/// Each key seals one value, so the nonce need not differ.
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

async fn in_time<T>(work: impl Future<Output = Result<T, store_client::Error>>) -> Result<T, Status> {
    match tokio::time::timeout(limits::STORE_TIMEOUT, work).await {
        Ok(done) => done.map_err(|why| Status::unavailable(format!("the store cannot be asked: {why}"))),
        Err(_) => Err(Status::unavailable("the store does not answer")),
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
    async fn a_user_gets_few_codes_also_if_they_are_used() {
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
    async fn a_session_ends_with_its_credential() {
        let token = format!("a.{}.c", URL_SAFE_NO_PAD.encode(r#"{"exp":300}"#));
        let (_, expires) = sessions().begin("ann", Credential::token(token), None, at(0)).await.unwrap();
        assert_eq!(expires, at(300));
    }

    #[tokio::test]
    async fn the_store_has_few_sessions_of_a_user_and_no_secret() {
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
