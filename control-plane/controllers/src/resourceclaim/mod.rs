//! ResourceClaims: made from templates for the pods that name one, and freed when their pods have ended.
//!
//! The scheduler allocates devices and says in `status.reservedFor` which pods use them. This controller takes pods out of that list,
//! and gives the devices back when the last one is gone.

mod apply;
mod plan;

use client::{Context, Informer, ObjectKey, Rights, Written, refs};
use k8s_openapi::api::resource::v1::ResourceClaim;

use crate::{Options, catalog::READ, pods::Pod};

/// Name of the index of pods by the ResourceClaims that they use.
const BY_RESOURCE_CLAIM: &str = "resource-claim";

pub(crate) fn rights() -> Rights {
    Rights::new()
        .allow(READ, "", &["pods"])
        .allow(READ, "resource.k8s.io", &["resourceclaims", "resourceclaimtemplates"])
        .allow(&["create", "patch", "delete"], "resource.k8s.io", &["resourceclaims"])
        // Admission asks for `binding` when the allocation or the consumers change.
        .allow(&["patch"], "resource.k8s.io", &["resourceclaims/status", "resourceclaims/binding"])
        .allow(&["patch"], "", &["pods/status"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let (pods, claims): (Informer<Pod>, Informer<ResourceClaim>) =
        (context.informers.get(), context.informers.get());
    pods.add_index(BY_RESOURCE_CLAIM, |pod| used_by(pod).iter().map(ObjectKey::to_string).collect());

    let users = pods.clone();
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
            if plan::wanted(change.object()).is_empty() { Vec::new() } else { vec![change.key()] }
        })
        .watches(&claims, move |change| {
            let users = users.by_index(BY_RESOURCE_CLAIM, &change.key().to_string());
            users.iter().map(|pod| ObjectKey::of(&pod.metadata)).chain(change.owners::<Pod>()).collect()
        })
        .run(for_pods);

    context
        .controller("resource-claim-release")
        .reconciles(&claims)
        .watches(&pods, |change| {
            // A pod whose name another has taken is gone, too.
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
    let names = plan::wanted(pod).iter().filter_map(|wanted| plan::claim_name(pod, wanted));
    let extended = pod.status.as_ref().and_then(|status| status.extended_resource_claim_status.as_ref());
    let names = names.chain(extended.map(|status| status.resource_claim_name.as_str()));
    names.map(|name| ObjectKey::new(refs::namespace(pod), name)).collect()
}
