//! PersistentVolumeClaimResize: a claim can be expanded only if its StorageClass allows expansion.

use api::{Status, meta};
use serde_json::Value;

use super::{Operation, Request};
use crate::strategy::rules::{quantity, text};

/// Rejects the expansion of a claim that is unbound or whose class does not allow it.
pub(super) async fn check(request: &Request<'_>, new: &Value) -> Result<(), Status> {
    let Some(old) =
        request.old_object().filter(|_| request.is("", "persistentvolumeclaims", Operation::Update))
    else {
        return Ok(());
    };
    let size = |claim: &Value| claim.pointer("/spec/resources/requests/storage").and_then(quantity);
    if size(new) <= size(old) {
        return Ok(());
    }
    if text(old, "/status/phase") != "Bound" {
        return Err(request.forbid("Only bound persistent volume claims can be expanded"));
    }
    let class = match class_of(new) {
        "" => None,
        name if name != class_of(old) => None,
        name => request.find("storage.k8s.io", "storageclasses", "", name).await?,
    };
    let class = class.map(|class| class.tree()).transpose()?;
    if class.is_some_and(|class| class.get("allowVolumeExpansion") == Some(&Value::Bool(true))) {
        return Ok(());
    }
    Err(request.forbid(
        "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize",
    ))
}

/// Returns the claim's StorageClass name. The legacy annotation takes precedence.
fn class_of(claim: &Value) -> &str {
    meta::annotation(claim, "volume.beta.kubernetes.io/storage-class")
        .unwrap_or_else(|| text(claim, "/spec/storageClassName"))
}
