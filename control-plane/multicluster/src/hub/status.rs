//! Updates the ClusterProfiles with member health and the properties that members report in their Leases.

use client::{Client, Informer, clock, error::chain, protected::MEMBER_HEARTBEATS, refs};
use k8s_openapi::{api::coordination::v1::Lease, apimachinery::pkg::apis::meta::v1::Time};
use serde_json::json;
use tokio::time::Instant;

use super::health::{Health, Observation};
use crate::{
    Cluster, ClusterProfile, limits,
    names::{MEMBER, namespace_of},
    profile::{API_SERVER, CONSOLE, HEALTHY, ProfileStatus, VERSION},
};

pub(super) async fn maintain(
    client: Client,
    hub: String,
    profiles: Informer<ClusterProfile>,
    leases: Informer<Lease>,
) {
    profiles.wait_synced().await;
    leases.wait_synced().await;
    let missing = Lease::default();
    let mut health = Health::new(&hub, Instant::now());
    loop {
        let (mut members, mut objects) = (Vec::new(), Vec::new());
        for profile in profiles.list() {
            let Some(Cluster { name, is_healthy, .. }) = Cluster::of(&profile) else { continue };
            let lease = leases.find_protected(&MEMBER_HEARTBEATS, &namespace_of(&name), MEMBER);
            let renewed = lease.as_ref().and_then(|lease| Some(lease.spec.as_ref()?.renew_time.as_ref()?.0));
            members.push(Observation { name, renewed, is_healthy });
            objects.push((profile, lease));
        }
        for ((profile, lease), is_healthy) in objects.into_iter().zip(health.step(&members, Instant::now())) {
            let lease = lease.as_deref().unwrap_or(&missing);
            let status = status_of(profile.status.clone(), lease, is_healthy, clock::time());
            if status == profile.status {
                continue;
            }
            let member = refs::name(&*profile);
            match client.update_status(&ClusterProfile { status, ..ClusterProfile::clone(&profile) }).await {
                Ok(_) if Cluster::of(&profile).is_some_and(|before| before.is_healthy == is_healthy) => {}
                Ok(_) => tracing::info!(member, is_healthy, "the health of a member has changed"),
                Err(why) => tracing::debug!(member, why = chain(&why), "cannot update a ClusterProfile"),
            }
        }
        tokio::time::sleep(limits::HEALTH_PERIOD).await;
    }
}

fn status_of(mut status: ProfileStatus, lease: &Lease, is_healthy: bool, now: Time) -> ProfileStatus {
    let (reason, message) = match is_healthy {
        true => ("LeaseRenewed", "The member renews its Lease at the hub."),
        false => ("LeaseNotRenewed", "The member does not renew its Lease at the hub."),
    };
    status.set_condition(HEALTHY, is_healthy, reason, message, now);
    // Sanitize these values, because they are displayed in terminals and as links.
    let claim = |name: &str| {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || ".:/-[]".contains(c);
        let value = lease.metadata.annotations.as_ref()?.get(name)?.as_str();
        ((1..=limits::CLAIM_LENGTH_MAX).contains(&value.len()) && value.chars().all(is_plain))
            .then_some(value)
    };
    for name in [API_SERVER, CONSOLE] {
        status.set_property(name, claim(name).filter(|url| url.starts_with("https://")));
    }
    status.version = claim(VERSION).map(|version| json!({"kubernetes": version})).unwrap_or_default();
    status
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::profile::POD_CIDRS;

    #[test]
    fn a_member_reports_plain_urls_and_nothing_else() {
        let annotations = json!({
            API_SERVER: "https://[fd00::1]:6443", CONSOLE: "javascript:alert", VERSION: "\u{1b}[2J", POD_CIDRS: "0.0.0.0/0",
        });
        let lease = serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap();
        let status = status_of(ProfileStatus::default(), &lease, true, clock::time());
        assert_eq!(
            json!(status.properties),
            json!([{"name": API_SERVER, "value": "https://[fd00::1]:6443"}])
        );
        assert!(status.version.is_null());
        assert_eq!(status_of(status.clone(), &lease, true, Time(jiff::Timestamp::MAX)), status);
    }
}
