//! An admission plugin. It runs inside the API server, so it needs no webhook, certificate or port.

use kontiki::{
    admission::{AdmissionPlugin, Request},
    api::Status,
    async_trait,
    serde_json::Value,
};

/// Rejects a Backup without an `owner` label.
pub struct RequireOwner;

#[async_trait]
impl AdmissionPlugin for RequireOwner {
    fn name(&self) -> &str {
        "RequireOwner"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        request.is_for("example.com", "backups") && request.stores_object()
    }

    async fn validate(&self, request: &Request<'_>, backup: &Value) -> Result<(), Status> {
        if backup["metadata"]["labels"]["owner"].is_string() {
            Ok(())
        } else {
            Err(request.forbid("a backup needs the label owner"))
        }
    }
}
