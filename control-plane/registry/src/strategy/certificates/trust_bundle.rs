//! ClusterTrustBundles: sets of CA certificates, named after their signer.

use std::collections::HashMap;

use api::status::Cause;
use serde_json::Value;

use super::{invalid, x509};
use crate::strategy::{
    NameRule, Selectable, Strategy,
    rules::{immutable, name_faults, text},
    signing_request::signer,
};

const BUNDLE_BYTES_MAX: usize = 1024 * 1024;
const FIELDS: &[Selectable] = &[Selectable::text("spec.signerName", &["spec", "signerName"])];

pub(crate) struct TrustBundle;

impl Strategy for TrustBundle {
    fn name_rule(&self) -> NameRule {
        NameRule::Path
    }

    fn selectable(&self) -> &'static [Selectable] {
        FIELDS
    }

    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let signer_name = text(object, "/spec/signerName");
        name("metadata.name", text(object, "/metadata/name"), signer_name, causes);
        if !signer_name.is_empty() {
            signer("spec.signerName", signer_name, causes);
        }
        let bundle = text(object, "/spec/trustBundle");
        if bundle.len() > BUNDLE_BYTES_MAX {
            causes.push(Cause::too_long("spec.trustBundle", BUNDLE_BYTES_MAX));
        } else if let Err(why) = anchors(bundle) {
            causes.push(invalid("spec.trustBundle", &why));
        }
    }

    fn validate_update(&self, old: &Value, new: &Value, causes: &mut Vec<Cause>) {
        immutable("spec.signerName", "/spec/signerName", old, new, causes);
    }
}

/// Validates a bundle name. A name has the prefix `example.com:ca:` if and only if the bundle's signer is
/// `example.com/ca`, so a pod can trust a bundle by name alone.
pub(super) fn name(path: &str, name: &str, signer: &str, causes: &mut Vec<Cause>) {
    let mut refuse = |why: &str| causes.push(Cause::invalid(path, &name.into(), why));
    let prefix = if signer.is_empty() { String::new() } else { format!("{}:", signer.replace('/', ":")) };
    match name.strip_prefix(&prefix) {
        None => {
            refuse(&format!("ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}"))
        }
        Some(rest) if signer.is_empty() && rest.contains(':') => {
            refuse("ClusterTrustBundle without signer name must not have \":\" in its name");
        }
        Some(rest) => name_faults(NameRule::Subdomain, rest).into_iter().for_each(refuse),
    }
}

fn anchors(bundle: &str) -> Result<(), String> {
    let certificates = x509::certificates(bundle)?;
    let mut seen = HashMap::new();
    for (at, certificate) in certificates.iter().enumerate() {
        if !certificate.is_ca {
            return Err(format!("entry {at} does not have the CA bit set"));
        }
        if let Some(first) = seen.insert(&certificate.der, at) {
            return Err(format!("duplicate trust anchor (indices [{first} {at}])"));
        }
    }
    if seen.is_empty() { Err("at least one trust anchor must be provided".to_owned()) } else { Ok(()) }
}
