//! What an autoscaler scales: any resource with the subresource `scale`, custom ones too.

use api::{
    discovery::Discovery,
    objects::{PatchType, Target},
};
use client::{Client, typed::decode};
use k8s_openapi::api::autoscaling::{v1::Scale, v2::CrossVersionObjectReference};
use serde_json::json;

use crate::discovery::group_of;

/// How large a target is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Size {
    /// Replicas that it shall have.
    pub(super) wanted: i32,
    /// Replicas that it has.
    pub(super) running: i32,
    /// Its pods.
    pub(super) selector: String,
}

/// The scale of what is named. Which version of its group is named does not matter.
pub(super) fn find(
    kinds: &Discovery,
    namespace: &str,
    reference: &CrossVersionObjectReference,
) -> Result<Target, String> {
    let group = group_of(reference.api_version.as_deref().unwrap_or_default());
    let kind = kinds.find_kind(group, &reference.kind);
    let kind = kind.ok_or_else(|| format!("no matches for kind {:?} in group {group:?}", reference.kind))?;
    Ok(Target::new(kind.resource.clone(), namespace, &reference.name).subresource("scale"))
}

/// Reads the size.
pub(super) async fn size(client: &Client, scale: &Target) -> Result<Size, String> {
    let body = client.objects().get(scale).await.map_err(|status| status.message)?;
    let scale: Scale = decode(&body).map_err(|why| client::error::chain(&why))?;
    let status = scale.status.unwrap_or_default();
    Ok(Size {
        wanted: scale.spec.and_then(|spec| spec.replicas).unwrap_or(0),
        running: status.replicas,
        selector: status.selector.unwrap_or_default(),
    })
}

/// Changes the size, whatever else has changed meanwhile.
pub(super) async fn resize(client: &Client, scale: &Target, replicas: i32) -> Result<(), String> {
    let patch = json!({"spec": {"replicas": replicas}}).to_string().into();
    let patched = client.objects().patch(scale, PatchType::Merge, patch, client.write_options()).await;
    patched.map(|_| ()).map_err(|status| status.message)
}
