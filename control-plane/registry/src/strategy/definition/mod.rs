//! CustomResourceDefinition defaulting and validation, following apiextensions-apiserver
//! (`pkg/apis/apiextensions/validation`).
//!
//! Name conflicts and status conditions depend on other CRDs, and are handled in `custom`.

mod api_approval;
mod defaults;
mod embedded;
mod schema;
mod spec;

use api::status::Cause;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use super::{
    Context, Strategy,
    rules::{immutable, items, text},
};
use crate::tree::{items_mut, set, set_default};

pub(crate) use api_approval::Approval;
pub(crate) use embedded::Embedded;
pub(crate) use spec::storage_version;

/// The finalizer that keeps a CRD until all its custom resources are deleted.
pub(crate) const CLEANUP: &str = "customresourcecleanup.apiextensions.k8s.io";

const CA_BUNDLE: &str = "/spec/conversion/webhook/clientConfig/caBundle";

/// Whether the conversion webhook's CA bundle is absent or contains a certificate.
pub(crate) fn has_valid_ca_bundle(definition: &Value) -> bool {
    let bundle = STANDARD.decode(text(definition, CA_BUNDLE));
    let is_certificate = |der: &[u8]| x509_parser::parse_x509_certificate(der).is_ok();
    bundle.is_ok_and(|pem| pem.is_empty() || api::pem::bundle(&pem).any(|der| is_certificate(&der)))
}

/// The CustomResourceDefinition strategy.
pub(crate) struct Definition;

impl Strategy for Definition {
    fn defaults(&self, object: &mut Value) {
        let kind = text(object, "/spec/names/kind").to_owned();
        if text(object, "/spec/names/singular").is_empty() {
            set(object, &["spec", "names", "singular"], kind.to_lowercase());
        }
        if text(object, "/spec/names/listKind").is_empty() && !kind.is_empty() {
            set(object, &["spec", "names", "listKind"], format!("{kind}List"));
        }
        set_default(object, &["spec", "conversion"], json!({"strategy": "None"}));
        if object.pointer("/spec/conversion/webhook/clientConfig/service").is_some_and(Value::is_object) {
            set_default(object, &["spec", "conversion", "webhook", "clientConfig", "service", "port"], 443);
        }
        for version in items_mut(object, "/spec/versions") {
            set_default(version, &["served"], false);
            set_default(version, &["storage"], false);
            if let Some(root) = version.pointer_mut("/schema/openAPIV3Schema") {
                schema::prune_nested(root);
            }
        }
    }

    fn status_defaults(&self, object: &mut Value) {
        if items(object.pointer("/status/storedVersions")).next().is_none()
            && !storage_version(object).is_empty()
        {
            remember_stored(object);
        }
    }

    fn prepare_create(&self, _: Context<'_>, object: &mut Value) {
        let names = json!({"plural": "", "kind": ""});
        set(object, &["status"], json!({"conditions": [], "acceptedNames": names, "storedVersions": []}));
        remember_stored(object);
    }

    fn prepare_update(&self, _: Context<'_>, _: &Value, new: &mut Value) {
        remember_stored(new);
    }

    fn prepare_terminating(&self, object: &mut Value) {
        set_default(object, &["metadata", "finalizers"], json!([]));
        if let Some(held) = object.pointer_mut("/metadata/finalizers").and_then(Value::as_array_mut)
            && !held.iter().any(|finalizer| finalizer == CLEANUP)
        {
            held.push(CLEANUP.into());
        }
        let now = text(object, "/metadata/deletionTimestamp").to_owned();
        let why =
            json!({"reason": "InstanceDeletionPending", "message": "the custom resources will be deleted"});
        super::pod::set_condition(object, "Terminating", "True", &now, why);
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        spec::validate(object, causes);
        stored_versions(object, causes);
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        // Some CRD fields become immutable once the CRD is established, because stored custom resources
        // depend on them.
        let is_established = items(old.pointer("/status/conditions")).any(|condition| {
            text(condition, "/type") == "Established" && text(condition, "/status") == "True"
        });
        if is_established {
            immutable("spec.scope", "/spec/scope", old, new, causes);
            immutable("spec.names.kind", "/spec/names/kind", old, new, causes);
            if has_valid_ca_bundle(old) && !has_valid_ca_bundle(new) {
                let field = "spec.conversion.webhookClientConfig.caBundle";
                causes.push(Cause::invalid(
                    field,
                    &text(new, CA_BUNDLE).into(),
                    "must contain a PEM certificate",
                ));
            }
        }
        immutable("spec.group", "/spec/group", old, new, causes);
        immutable("spec.names.plural", "/spec/names/plural", old, new, causes);
    }

    fn warnings(&self, old: Option<&Value>, new: &Value) -> Vec<String> {
        let of = |object: &Value| {
            let mut formats = Vec::new();
            for version in items(object.pointer("/spec/versions")) {
                schema::unknown_formats(&version["schema"]["openAPIV3Schema"], &mut formats);
            }
            formats
        };
        let known = old.map(of).unwrap_or_default();
        of(new)
            .iter()
            .filter(|format| !known.contains(format))
            .map(|format| format!("unrecognized format {format:?}"))
            .collect()
    }
}

/// Adds the storage version to `status.storedVersions`, because objects may remain in any former storage
/// version.
fn remember_stored(object: &mut Value) {
    let stored = storage_version(object).to_owned();
    set_default(object, &["status", "storedVersions"], json!([]));
    if let Some(known) = object.pointer_mut("/status/storedVersions").and_then(Value::as_array_mut)
        && !stored.is_empty()
        && !known.iter().any(|version| *version == stored)
    {
        known.push(stored.into());
    }
}

fn stored_versions(object: &Value, causes: &mut Vec<Cause>) {
    for (at, stored) in items(object.pointer("/status/storedVersions")).enumerate() {
        if items(object.pointer("/spec/versions")).any(|version| version.get("name") == Some(stored)) {
            continue;
        }
        let name = stored.as_str().unwrap_or_default();
        let why = format!(
            "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions until a storage migration ensures no data remains persisted in {name} and removes {name} from status.storedVersions"
        );
        causes.push(Cause::invalid(format!("status.storedVersions[{at}]"), stored, &why));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ca_bundle_needs_one_block_that_is_a_certificate() {
        let valid = key_pair::self_signed("a").unwrap().cert.pem();
        let placeholder = api::pem::encode("CERTIFICATE", b"placeholder");
        let malformed = "-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n";
        for (pem, expected) in [(format!("{malformed}{placeholder}{valid}"), true), (placeholder, false)] {
            let webhook = json!({"clientConfig": {"caBundle": STANDARD.encode(&pem)}});
            let definition = json!({"spec": {"conversion": {"webhook": webhook}}});
            assert_eq!(has_valid_ca_bundle(&definition), expected, "{pem}");
        }
    }
}
