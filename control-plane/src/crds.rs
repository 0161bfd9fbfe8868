//! Installs the CustomResourceDefinitions that a server was built with.

use api::{
    GroupVersionResource, Status,
    objects::{Objects, PatchType, Target, WriteOptions},
};
use bytes::Bytes;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::{
    Error,
    limits::{CRD_POLL, CRD_TIMEOUT, START_RETRY},
};

/// The same on all servers, so that a field which a new version of the definition lacks is removed.
const FIELD_MANAGER: &str = "kontiki-builder";

/// Applies a definition, and waits until this server serves its resource. Several servers may do so at once.
pub(crate) async fn install(objects: &dyn Objects, mut crd: Value) -> Result<(), Error> {
    let name = api::meta::name(&crd).to_owned();
    if crd["kind"] != "CustomResourceDefinition" || name.is_empty() {
        return Err(Error::Crd {
            name,
            why: "it needs the kind CustomResourceDefinition and a name".to_owned(),
        });
    }
    if let Some(fields) = crd.as_object_mut() {
        // Generators write an empty one.
        fields.remove("status");
    }
    let mut last = "the API did not answer".to_owned();
    let attempts = async {
        loop {
            let Err(status) = apply(objects, &name, &crd, &mut last).await else { return true };
            last = status.message;
            if !matches!(status.code, 409 | 429 | 500..) {
                return false;
            }
            sleep(START_RETRY).await;
        }
    };
    let is_installed = timeout(CRD_TIMEOUT, attempts).await.unwrap_or(false);
    if is_installed { Ok(()) } else { Err(Error::Crd { name, why: last }) }
}

async fn apply(objects: &dyn Objects, name: &str, crd: &Value, last: &mut String) -> Result<(), Status> {
    let resource = GroupVersionResource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions");
    let target = Target::new(resource, "", name);
    let options = WriteOptions { field_manager: FIELD_MANAGER.to_owned(), ..WriteOptions::default() };
    let body = Bytes::from(crd.to_string());
    let mut stored = objects.patch(&target, PatchType::Apply { force: true }, body, &options).await?;
    "it did not become established".clone_into(last);
    while !is_established(&serde_json::from_slice(&stored).map_err(Status::internal)?)? {
        sleep(CRD_POLL).await;
        stored = objects.get(&target).await?;
    }
    // Another server may have established it. Discovery is consistent, so it waits until this one has caught up.
    objects.discover().await?;
    Ok(())
}

/// Fails if its names belong to another definition, for then it never will be.
fn is_established(crd: &Value) -> Result<bool, Status> {
    let conditions = crd["status"]["conditions"].as_array().map(Vec::as_slice).unwrap_or_default();
    let find = |kind: &str, status: &str| {
        conditions.iter().find(|condition| condition["type"] == kind && condition["status"] == status)
    };
    match find("NamesAccepted", "False") {
        Some(refusal) => Err(Status::bad_request(refusal["message"].as_str().unwrap_or_default())),
        None => Ok(find("Established", "True").is_some()),
    }
}
