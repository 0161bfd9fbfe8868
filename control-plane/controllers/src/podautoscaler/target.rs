//! Access to an autoscaler's target: any built-in or custom resource with a `scale` subresource.

use api::{discovery::Discovery, objects::Target};
use client::{
    Client,
    typed::{decode, encode},
};
use k8s_openapi::api::autoscaling::{v1::Scale, v2::CrossVersionObjectReference};

use crate::{discovery::group_of, limits};

/// Why a target cannot be read or scaled.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("no matches for kind {kind:?} in group {group:?}")]
    UnknownKind { group: String, kind: String },
    #[error("{}", .0.message)]
    Api(api::Status),
    #[error(transparent)]
    Client(#[from] client::Error),
}

/// The content of a target's `scale` subresource.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    /// `spec.replicas`.
    pub(crate) wanted: i32,
    /// `status.replicas`.
    pub(super) running: i32,
    /// The label selector for the target's pods.
    pub(super) selector: String,
}

/// Resolves a reference to its `scale` subresource, ignoring the referenced API version.
pub(super) fn find(
    kinds: &Discovery,
    namespace: &str,
    reference: &CrossVersionObjectReference,
) -> Result<Target, Error> {
    let group = group_of(reference.api_version.as_deref().unwrap_or_default());
    let kind = kinds.find_kind(group, &reference.kind);
    let kind =
        kind.ok_or_else(|| Error::UnknownKind { group: group.into(), kind: reference.kind.clone() })?;
    Ok(Target::new(kind.resource.clone(), namespace, &reference.name).subresource("scale"))
}

/// Reads the target's scale.
pub(crate) async fn size(client: &Client, scale: &Target) -> Result<Size, Error> {
    let body = client.objects().get(scale).await.map_err(Error::Api)?;
    let scale: Scale = decode(&body)?;
    let status = scale.status.unwrap_or_default();
    Ok(Size {
        wanted: scale.spec.and_then(|spec| spec.replicas).unwrap_or(0),
        running: status.replicas,
        selector: status.selector.unwrap_or_default(),
    })
}

/// Sets the replica count, even if the target has changed. Sends an update, because an aggregated API need not
/// implement patches.
pub(super) async fn resize(client: &Client, target: &Target, replicas: i32) -> Result<(), Error> {
    let mut attempt = 1;
    loop {
        let mut scale: Scale = decode(&client.objects().get(target).await.map_err(Error::Api)?)?;
        scale.spec.get_or_insert_default().replicas = Some(replicas);
        match client.objects().update(target, encode(&scale)?, client.write_options()).await {
            Err(status) if status.is(api::Reason::Conflict) && attempt < limits::CONFLICT_TRIES => {
                attempt += 1
            }
            outcome => return outcome.map(drop).map_err(Error::Api),
        }
    }
}
