//! Applies the objects that a cluster set needs, in order.

use api::{
    GroupVersionResource, Reason, Status,
    objects::{PatchType, Target},
};
use client::{Client, Error};
use serde_json::Value;

use crate::{Part, limits};

/// The field manager that CLI commands and all servers use to apply manifests. Because they share it,
/// server-side apply removes fields that a new version has dropped. CRD schemas are an exception and keep
/// such fields.
const FIELD_MANAGER: &str = "kontiki-clusterset";

/// Parses the manifests of a cluster set feature.
pub(crate) fn of_part(part: &dyn Part, is_hub: bool) -> Result<Vec<Value>, Error> {
    let mut texts = part.manifests();
    texts.extend(if is_hub { part.hub_manifests() } else { Vec::new() });
    Ok(texts.into_iter().map(parse).collect::<Result<Vec<_>, _>>()?.concat())
}

pub(crate) fn parse(text: &str) -> Result<Vec<Value>, Error> {
    api::yaml::documents(text, api::yaml::Options::default())
        .map_err(|why| Error::internal("parse", "a manifest", why))
}

/// Applies the objects server-side, and waits for each CRD to be established. Returns the last object as
/// stored.
pub(crate) async fn apply(client: &Client, objects: &[Value]) -> Result<Value, Error> {
    let (client, mut last) = (client.clone().managed_by(FIELD_MANAGER), Value::Null);
    for object in objects {
        last = apply_one(&client, object).await.map_err(|source| Error::Api {
            doing: "apply",
            what: format!("{} {}", object["kind"].as_str().unwrap_or_default(), api::meta::name(object)),
            source: Box::new(source),
        })?;
    }
    Ok(last)
}

async fn apply_one(client: &Client, object: &Value) -> Result<Value, Status> {
    let text = |field: &str| object[field].as_str().unwrap_or_default();
    let (group, version) = text("apiVersion").split_once('/').unwrap_or(("", text("apiVersion")));
    let discovery = client.objects().discover().await?;
    let served = discovery.find_kind(group, text("kind"));
    let served = served.ok_or_else(|| Status::unavailable("the kind is not served"))?;
    let resource = GroupVersionResource::new(group, version, &served.resource.resource);
    let target = Target::new(resource, api::meta::namespace(object), api::meta::name(object));
    let patch = PatchType::Apply { force: true };
    let is_crd = text("kind") == "CustomResourceDefinition";
    let deadline = tokio::time::Instant::now() + limits::STEP_TIMEOUT;
    let mut body = loop {
        let desired = if is_crd { merge_with_stored(client, &target, object).await? } else { object.clone() };
        match client.objects().patch(&target, patch, desired.to_string().into(), client.write_options()).await
        {
            Err(status)
                if is_crd && status.is(Reason::Conflict) && tokio::time::Instant::now() < deadline => {}
            applied => break applied?,
        }
        tokio::time::sleep(limits::POLL_PERIOD).await;
    };
    loop {
        let stored: Value = api::json::from_slice(&body).map_err(Status::internal)?;
        let mut conditions = stored["status"]["conditions"].as_array().into_iter().flatten();
        if !is_crd || conditions.any(|one| one["type"] == "Established" && one["status"] == "True") {
            return Ok(stored);
        }
        if tokio::time::Instant::now() > deadline {
            return Err(Status::timeout("the CRD did not become established"));
        }
        tokio::time::sleep(limits::POLL_PERIOD).await;
        body = client.objects().get(&target).await?;
    }
}

/// Returns the CRD extended with any fields and versions that a newer server has stored. Sets the stored
/// resource version as a precondition.
async fn merge_with_stored(client: &Client, target: &Target, crd: &Value) -> Result<Value, Status> {
    let mut crd = crd.clone();
    let stored: Value = match client.objects().get(target).await {
        Err(status) if status.is(Reason::NotFound) => return Ok(crd),
        body => api::json::from_slice(&body?).map_err(Status::internal)?,
    };
    client::crd::widen(&mut crd, &stored).map_err(|why| Status::bad_request(why.to_string()))?;
    crd["metadata"]["resourceVersion"] = api::meta::resource_version(&stored).into();
    Ok(crd)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_manifests_are_objects_with_a_kind_and_a_name() {
        let parts = crate::parts();
        let mut all = crate::runtime::own_manifests(&parts, true).unwrap();
        all.extend(parts.iter().flat_map(|part| of_part(&**part, true).unwrap()));
        for object in &all {
            assert!(object["kind"].is_string() && !api::meta::name(object).is_empty(), "{object}");
        }
    }
}
