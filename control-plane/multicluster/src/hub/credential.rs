//! Hub-side renewal of member credentials. Only the secret changes, so the member keeps its user identity.

use api::bootstrap_token::{self, NAMESPACE, SECRET_PREFIX};
use client::{Client, Error, clock, refs};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;

use crate::{
    ClusterProfile,
    limits::{CREDENTIAL_LIFETIME, CREDENTIAL_RENEWAL_AGE},
    manifests,
    membership::bytes_in,
    profile::RENEWAL_DUE,
    request,
};

/// The expiration of a credential that is issued now.
pub(super) fn expiration() -> Timestamp {
    clock::now() + CREDENTIAL_LIFETIME
}

/// Asks the member to renew the credential with this id, if it is due.
pub(super) async fn offer_renewal(client: &Client, profile: &ClusterProfile, id: &str) -> Result<(), Error> {
    let Some(credential) =
        client.namespaced::<Secret>(NAMESPACE).get_opt(&format!("{SECRET_PREFIX}{id}")).await?
    else {
        return Ok(());
    };
    let expires = String::from_utf8_lossy(bytes_in(&credential, "expiration")).parse::<Timestamp>().ok();
    let mut changed = profile.clone();
    if expires.is_none_or(|expires| is_due(expires, clock::now())) {
        manifests::apply(client, &request::objects(id, refs::uid(&credential))).await?;
        changed.status.set_condition(
            RENEWAL_DUE,
            true,
            "Expiring",
            "The member must replace its credential.",
            clock::time(),
        );
    } else {
        changed.status.conditions.retain(|condition| condition.type_ != RENEWAL_DUE);
    }
    if changed != *profile {
        client.update_status(&changed).await?;
    }
    Ok(())
}

/// Replaces a credential's secret with the one in the member's request. An unchanged secret does not extend
/// the expiration.
pub(super) async fn renew(
    client: &Client,
    id: &str,
    credential: &Secret,
    request: &Secret,
) -> Result<(), Error> {
    let next = String::from_utf8_lossy(bytes_in(request, request::NEXT_SECRET));
    if bootstrap_token::split(&format!("{id}.{next}")).is_none() {
        return Ok(());
    }
    if next.as_bytes() != bytes_in(credential, "token-secret") {
        let patch =
            json!({"stringData": {"token-secret": next, "expiration": format!("{:.0}", expiration())}});
        client.merge_if_unchanged(credential, patch).await?;
    }
    crate::delete::<Secret>(client, NAMESPACE, refs::name(request)).await
}

/// Returns whether a credential is due for renewal, including one issued while the clock was far ahead.
fn is_due(expires: Timestamp, now: Timestamp) -> bool {
    (now + CREDENTIAL_LIFETIME).duration_since(expires).unsigned_abs() >= CREDENTIAL_RENEWAL_AGE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_credential_is_due_when_it_is_old_or_from_the_future() {
        let now = Timestamp::UNIX_EPOCH;
        let with_days_left = |days: i64| is_due(now + jiff::SignedDuration::from_hours(24 * days), now);
        assert_eq!([-1, 60, 61, 90, 400].map(with_days_left), [true, true, false, false, true]);
    }
}
