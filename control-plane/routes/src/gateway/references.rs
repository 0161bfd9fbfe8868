//! Resolves and authorizes object references. The node authorizer applies the same rules to Secrets and
//! ConfigMaps.

use api::selector::LabelSelector;
use serde_json::Value;

use super::{
    Condition, Objects,
    kinds::{AllowedNamespaces, GROUP, ObjectRef},
};
use crate::{
    Key, Owner,
    backends::MULTICLUSTER,
    limits,
    material::{self, Lookup, Source},
    tls::{Bundle, Bundles, Identity},
};

impl AllowedNamespaces {
    /// Whether the selector is small enough to be evaluated for every route.
    fn is_small(&self) -> bool {
        let Some(selector) = &self.selector else { return true };
        let labels = selector.match_labels.iter().flatten().flat_map(|(key, value)| [key, value]);
        let expressions = selector.match_expressions.iter().flatten();
        let words = expressions
            .flat_map(|one| [&one.key, &one.operator].into_iter().chain(one.values.iter().flatten()));
        let spend = |left: usize, word: &String| left.checked_sub(limits::SELECTOR_WORD_BYTES + word.len());
        labels.chain(words).try_fold(limits::SELECTOR_BYTES_MAX, spend).is_some()
    }
}

impl ObjectRef {
    /// Returns whether this reference points to `kind` in the core API group. A reference without a kind
    /// defaults to `kind`.
    pub(super) fn is(&self, kind: &str) -> bool {
        self.group.as_deref().unwrap_or_default().is_empty() && self.kind.as_deref().unwrap_or(kind) == kind
    }

    /// Returns whether this references a ServiceImport.
    pub(super) fn is_import(&self) -> bool {
        self.group.as_deref() == Some(MULTICLUSTER) && self.kind.as_deref() == Some("ServiceImport")
    }
}

impl Objects {
    /// Returns the referenced object's key if it is in the namespace of `from` or a ReferenceGrant allows the
    /// reference.
    pub(super) fn permitted_key(&self, from: &Owner, kind: &str, to: &ObjectRef) -> Result<Key, Condition> {
        let namespace = to.namespace.as_ref().unwrap_or(&from.key.0);
        let mut grants =
            self.grants.iter().filter(|grant| grant.metadata.namespace.as_ref() == Some(namespace));
        let is_permitted = *namespace == from.key.0
            || grants.any(|grant| {
                let (mut froms, mut tos) = (grant.spec.from.iter(), grant.spec.to.iter());
                froms.any(|one| one.group == GROUP && one.kind == from.kind && one.namespace == from.key.0)
                    && tos.any(|one| {
                        one.group == to.group.as_deref().unwrap_or_default()
                            && one.kind == kind
                            && one.name.as_ref().is_none_or(|name| *name == to.name)
                    })
            });
        if !is_permitted {
            let why = format!("no ReferenceGrant allows the reference to {kind} \"{namespace}/{}\"", to.name);
            return Err(Condition::unresolved("RefNotPermitted", why));
        }
        Ok((namespace.clone(), to.name.clone()))
    }

    /// Returns whether an object in namespace `own` allows attachment from namespace `other`. `usual` applies
    /// if `allowed.from` is unset.
    pub(super) fn allows_attachment(
        &self,
        allowed: &AllowedNamespaces,
        usual: &str,
        own: &str,
        other: &str,
    ) -> bool {
        match allowed.from.as_deref().unwrap_or(usual) {
            "All" => true,
            "Same" => own == other,
            "Selector" if allowed.is_small() => {
                let selector =
                    allowed.selector.as_ref().and_then(|selector| serde_json::to_value(selector).ok());
                let selector = selector.and_then(|selector| LabelSelector::from_object(&selector).ok());
                let namespace =
                    self.namespaces.iter().find(|one| one.metadata.name.as_deref() == Some(other));
                let labels = namespace.and_then(|namespace| namespace.metadata.labels.as_ref());
                selector.is_some_and(|selector| {
                    selector
                        .matches_with(|label| labels.and_then(|labels| labels.get(label)).map(String::as_str))
                })
            }
            _ => false,
        }
    }

    /// Loads the referenced certificate. `invalid` is the condition reason to use if it is missing or
    /// invalid.
    pub(super) fn identity(
        &self,
        from: &Owner,
        to: &ObjectRef,
        lookup: Lookup<'_>,
        invalid: &'static str,
    ) -> Result<Identity, Condition> {
        if !to.is("Secret") {
            return Err(Condition::unresolved(invalid, "certificates are read from Secrets only"));
        }
        Identity::read(lookup, self.permitted_key(from, "Secret", to)?)
            .map_err(|why| Condition::unresolved(invalid, why))
    }

    /// Loads the CAs in `caCertificateRefs`. `wrong_kind` is the condition reason for references that are not
    /// ConfigMaps.
    pub(super) fn authorities(
        &self,
        from: &Owner,
        validation: &Value,
        lookup: Lookup<'_>,
        bundles: &mut Bundles,
        wrong_kind: &'static str,
    ) -> Authorities {
        let (mut parts, mut version, mut fault) = (Vec::new(), String::new(), None);
        for one in validation["caCertificateRefs"].as_array().into_iter().flatten() {
            let mut add = || {
                let one: ObjectRef = api::json::from_value(one.clone()).unwrap_or_default();
                if !one.is("ConfigMap") {
                    return Err(Condition::unresolved(
                        wrong_kind,
                        "CA certificates are read from ConfigMaps only",
                    ));
                }
                let source = Source::ConfigMap(self.permitted_key(from, "ConfigMap", &one)?);
                let invalid = |why: String| Condition::unresolved("InvalidCACertificateRef", why);
                let material = material::read(lookup, &source).map_err(invalid)?;
                material.authorities.as_ref().map_err(|why| invalid(format!("{source}: {why}")))?;
                version.push_str(&material.version);
                parts.push(material);
                Ok(())
            };
            fault = fault.or(add().err());
        }
        let bundle = bundles.merge(&from.key.0, &version, &parts);
        if bundle.is_none() && !parts.is_empty() {
            let why = "the namespace uses too many CA certificates";
            fault = Some(Condition::unresolved("InvalidCACertificateRef", why));
        }
        Authorities { bundle, version, fault }
    }
}

/// The result of resolving CA references.
pub(super) struct Authorities {
    /// The CAs that were loaded, if any.
    pub bundle: Option<Bundle>,
    /// An identifier that changes whenever the CAs change.
    pub version: String,
    /// The condition for the first reference that failed.
    pub fault: Option<Condition>,
}
