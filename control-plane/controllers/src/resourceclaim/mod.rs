//! The ResourceClaim controller. Creates claims from the templates that pods reference, and releases claims
//! when their pods terminate.
//!
//! The scheduler allocates a claim's devices and lists the pods that use the claim in `status.reservedFor`.
//! This controller removes pods from that list, and deallocates the devices once the list is empty.

mod apply;
mod plan;

use client::{Context, Informer, ObjectKey, Permissions, Written, refs};
use k8s_openapi::api::resource::v1::ResourceClaim;

pub(crate) use self::plan::uses;
use crate::{Options, catalog::READ, pods::Pod};

/// Index of pods by the ResourceClaims that they use.
const BY_RESOURCE_CLAIM: &str = "resource-claim";
/// Index of pods by the ResourceClaimTemplates that they reference.
const BY_TEMPLATE: &str = "resource-claim-template";

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "", &["pods"])
        .allow(READ, "resource.k8s.io", &["resourceclaims", "resourceclaimtemplates"])
        .allow(&["create", "patch", "delete"], "resource.k8s.io", &["resourceclaims"])
        // Admission requires the `binding` permission to change the allocation or the consumers.
        .allow(&["patch"], "resource.k8s.io", &["resourceclaims/status", "resourceclaims/binding"])
        .allow(&["patch"], "", &["pods/status"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let (pods, claims): (Informer<Pod>, Informer<ResourceClaim>) =
        (context.informers.get(), context.informers.get());
    pods.add_index(BY_RESOURCE_CLAIM, |pod| used_by(pod).iter().map(ObjectKey::to_string).collect());

    pods.add_index(BY_TEMPLATE, |pod| {
        let names =
            plan::pod_claims(pod).iter().filter_map(|one| one.resource_claim_template_name.as_deref());
        names.map(|name| ObjectKey::new(refs::namespace(pod), name).to_string()).collect()
    });

    let (users, template_users) = (pods.clone(), pods.clone());
    let for_pods = apply::ForPods {
        client: context.client.clone(),
        recorder: context.recorder("resource_claim"),
        pods: pods.clone(),
        claims: claims.clone(),
        templates: context.informers.get(),
        created: Written::default(),
    };
    context
        .controller("resource-claim-creation")
        .watches(&pods, |change| {
            if plan::pod_claims(change.object()).is_empty() { Vec::new() } else { vec![change.key()] }
        })
        .watches(&claims, move |change| {
            let users = users.by_index(BY_RESOURCE_CLAIM, &change.key().to_string());
            users.iter().map(|pod| ObjectKey::of(&pod.metadata)).chain(change.owners::<Pod>()).collect()
        })
        .watches(&for_pods.templates, move |change| {
            let users = template_users.by_index(BY_TEMPLATE, &change.key().to_string());
            users.iter().map(|pod| ObjectKey::of(&pod.metadata)).collect()
        })
        .run(for_pods);

    context
        .controller("resource-claim-release")
        .reconciles(&claims)
        .watches(&pods, |change| {
            // A pod replaced by another with the same name also counts as deleted.
            let remains =
                |old: &Pod| change.new.as_ref().is_some_and(|new| refs::uid(&**new) == refs::uid(old));
            let gone = change.old.iter().filter(|old| !remains(old));
            gone.chain(change.new.iter().filter(|new| plan::is_done(new)))
                .flat_map(|pod| used_by(pod))
                .collect()
        })
        .run(apply::Release { client: context.client.clone(), pods, claims });
}

fn used_by(pod: &Pod) -> Vec<ObjectKey> {
    let names = plan::pod_claims(pod).iter().filter_map(|wanted| plan::claim_name(pod, wanted));
    let extended = pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref());
    let names = names.chain(extended.map(|status| status.resource_claim_name.as_str()));
    names.map(|name| ObjectKey::new(refs::namespace(pod), name)).collect()
}
