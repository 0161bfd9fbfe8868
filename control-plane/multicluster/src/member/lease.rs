//! Renews the member's Lease on the hub. The hub checks only whether the timestamp changes, so clock skew is
//! harmless.

use client::{Client, Context, clock, error::chain};
use k8s_openapi::api::coordination::v1::Lease;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::{debug, info, warn};

use crate::{
    ClusterProfile, Member, limits,
    names::{MEMBER, NAMESPACE},
    profile::HUB_REACHABLE,
};

/// Starts the renewal loop. `claims` are written as Lease annotations.
pub(super) fn start(context: &Context, member: Member, claims: Value) {
    let local = member.clusters.profiles.clone();
    let client = context.client.clone();
    context.spawn(async move {
        let mut renewed = Instant::now();
        loop {
            let next = Instant::now() + limits::RENEW_PERIOD;
            let failure = renew(&member, &claims).await.err();
            if failure.is_none() {
                renewed = Instant::now();
            }
            if (failure.is_none() || renewed.elapsed() >= limits::HEALTH_GRACE)
                && let Some(own) = local.find(NAMESPACE, &member.name).filter(|_| !member.is_hub)
            {
                report(&client, &own, failure).await;
            }
            sleep_until(next).await;
        }
    });
}

async fn renew(member: &Member, claims: &Value) -> Result<(), String> {
    let patch = json!({"metadata": {"annotations": claims}, "spec": {"renewTime": clock::micro_time()}});
    let renewal = timeout(
        limits::RENEW_TIMEOUT,
        member.hub.namespaced::<Lease>(&member.namespace).merge(MEMBER, &patch),
    );
    renewal
        .await
        .map_err(|_| "the request to the hub timed out".to_owned())?
        .map(drop)
        .map_err(|why| chain(&why))
}

/// Records in this cluster's own ClusterProfile whether the hub is reachable. This shows whether the local
/// copies of the hub's objects are current.
async fn report(client: &Client, own: &ClusterProfile, failure: Option<String>) {
    let (reason, message) = match &failure {
        Some(why) => ("LeaseNotRenewed", why.as_str()),
        None => ("LeaseRenewed", "The hub is reachable."),
    };
    let mut changed = own.clone();
    changed.status.set_condition(HUB_REACHABLE, failure.is_none(), reason, message, clock::time());
    if changed == *own {
        return;
    }
    match (client.update_status(&changed).await, failure) {
        (Err(why), _) => debug!(why = chain(&why), "cannot update this cluster's ClusterProfile"),
        (Ok(_), Some(why)) => {
            warn!(why, "the cluster set hub is unreachable; continuing with the last known state")
        }
        (Ok(_), None) => info!("the cluster set hub is reachable"),
    }
}
