//! Rotates the member's credential at the hub's request. The plugins restart when the stored token changes.

use api::{
    Reason,
    bootstrap_token::{self, SECRET_CHARS},
};
use client::{Client, Context, Error, error::chain};
use k8s_openapi::{ByteString, api::core::v1::Secret};

use crate::{
    ClusterProfile, Member, limits,
    membership::{HubAccess, Membership},
    names::NAMESPACE,
    profile::{HUB_REACHABLE, RENEWAL_DUE},
    request,
};

pub(super) fn start(context: &Context, member: Member) {
    let client = context.client.clone();
    context.spawn(async move {
        // An earlier leader may have stopped in the middle of a renewal.
        let mut is_pending = true;
        loop {
            let own = member.clusters.profiles.find(NAMESPACE, &member.name).unwrap_or_default();
            let is_cut_off = own.condition(HUB_REACHABLE).is_some_and(|one| one.status == "False");
            let is_due = own.condition(RENEWAL_DUE).is_some();
            if is_pending || is_due || is_cut_off {
                is_pending = step(&client, &member, is_due, is_cut_off).await.unwrap_or_else(|why| {
                    tracing::debug!(why = chain(&why), "cannot renew the credential for the hub");
                    true
                });
            }
            let pause = if is_cut_off && !is_pending {
                limits::CREDENTIAL_RETRY_PERIOD
            } else {
                limits::RETRY_PERIOD
            };
            tokio::time::sleep(pause).await;
        }
    });
}

/// Advances the renewal. Returns whether a request is pending on the hub.
async fn step(client: &Client, member: &Member, is_due: bool, is_cut_off: bool) -> Result<bool, Error> {
    let Some(access) = Membership::read(client).await?.and_then(|own| own.hub) else { return Ok(false) };
    if !is_due && !is_cut_off && access.next_token.is_none() {
        return Ok(false);
    }
    match member.hub.namespaced::<ClusterProfile>(NAMESPACE).get(&member.name).await {
        Ok(profile) if profile.condition(RENEWAL_DUE).is_some() => {
            request_renewal(client, &member.hub, &access).await.map(|()| true)
        }
        Ok(_) => Ok(false),
        Err(why) if why.is(Reason::Unauthorized) => {
            // Try previous tokens only when disconnected from the hub. Just after a renewal, a hub server
            // with a stale cache would still accept an old token, and the member would switch back to it.
            let previous = if is_cut_off { &access.previous_tokens[..] } else { &[] };
            for token in access.next_token.iter().chain(previous) {
                let candidate = switch_token(&access, token);
                let hub = candidate.client().map_err(|why| Error::internal("connect to", "the hub", why))?;
                if hub.namespaced::<ClusterProfile>(NAMESPACE).get(&member.name).await.is_ok() {
                    return access.replace(client, candidate).await.map(|()| false);
                }
            }
            Ok(!is_cut_off)
        }
        Err(_) => Ok(!is_cut_off),
    }
}

async fn request_renewal(client: &Client, hub: &Client, access: &HubAccess) -> Result<(), Error> {
    let (id, _) = access.token.split_once('.').unwrap_or_default();
    let mut stored: Secret =
        hub.namespaced(bootstrap_token::NAMESPACE).get(&format!("{}{id}", request::PREFIX)).await?;
    let next = access.next_token.clone().unwrap_or_else(|| format!("{id}.{}", random_secret()));
    access.replace(client, HubAccess { next_token: Some(next.clone()), ..access.clone() }).await?;
    let (_, secret) = next.split_once('.').unwrap_or_default();
    stored.data = Some([(request::NEXT_SECRET.to_owned(), ByteString(secret.into()))].into());
    hub.update(&stored).await.map(drop)
}

fn random_secret() -> String {
    (0..SECRET_CHARS).filter_map(|_| char::from_digit(rand::random_range(0..36), 36)).collect()
}

/// Returns the access configuration after switching to the next or a previous token.
fn switch_token(access: &HubAccess, token: &str) -> HubAccess {
    let previous = [&access.token].into_iter().chain(&access.previous_tokens).filter(|old| *old != token);
    HubAccess {
        token: token.to_owned(),
        next_token: access.next_token.clone().filter(|next| next != token),
        previous_tokens: previous.take(limits::PREVIOUS_CREDENTIALS_MAX).cloned().collect(),
        ..access.clone()
    }
}
