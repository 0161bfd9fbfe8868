//! CRDs in Kubernetes community API groups require API review approval (apiextensions-apiserver
//! `pkg/apihelpers`).

use api::status::Cause;
use serde_json::Value;

use crate::strategy::rules::text;

const ANNOTATION: &str = "api-approved.kubernetes.io";

/// The state of the approval annotation on a CRD in a protected group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Approval {
    /// The annotation is the URL of the approval.
    Approved,
    /// The annotation explicitly marks the API as unapproved.
    Bypassed,
    Missing,
    Invalid,
}

impl Approval {
    /// Returns the approval state and message, or `None` if the group is not protected.
    pub(crate) fn of(definition: &Value) -> Option<(Self, String)> {
        let group = text(definition, "/spec/group");
        let is_protected = ["k8s.io", "kubernetes.io"]
            .iter()
            .any(|of| group.strip_suffix(of).is_some_and(|rest| rest.is_empty() || rest.ends_with('.')));
        if !is_protected {
            return None;
        }
        let annotation =
            definition.pointer("/metadata/annotations").and_then(|all| all.get(ANNOTATION)?.as_str());
        let see = "see https://github.com/kubernetes/enhancements/pull/1111";
        Some(match annotation.unwrap_or_default() {
            "" => (
                Self::Missing,
                format!("protected groups must have approval annotation {ANNOTATION:?}, {see}"),
            ),
            annotation if annotation.starts_with("unapproved") => {
                (Self::Bypassed, format!("not approved: {annotation:?}"))
            }
            annotation if is_url(annotation) => (Self::Approved, format!("approved in {annotation}")),
            _ => (
                Self::Invalid,
                format!(
                    "protected groups must have approval annotation {ANNOTATION:?} with either a URL or a reason starting with \"unapproved\", {see}"
                ),
            ),
        })
    }
}

pub(super) fn validate(definition: &Value, causes: &mut Vec<Cause>) {
    let field = format!("metadata.annotations[{ANNOTATION}]");
    match Approval::of(definition) {
        Some((Approval::Missing, why)) => causes.push(Cause::required(field, &why)),
        Some((Approval::Invalid, why)) => {
            let annotation = definition.pointer("/metadata/annotations").and_then(|all| all.get(ANNOTATION));
            causes.push(Cause::invalid(field, annotation.unwrap_or(&Value::Null), &why));
        }
        Some((Approval::Approved | Approval::Bypassed, _)) | None => {}
    }
}

/// Whether the text starts with a scheme and a host.
fn is_url(text: &str) -> bool {
    let Some((scheme, rest)) = text.split_once("://") else { return false };
    let host = rest.split(['/', '?']).next().unwrap_or_default();
    scheme.starts_with(|letter: char| letter.is_ascii_alphabetic())
        && scheme.chars().all(|letter| letter.is_ascii_alphanumeric() || "+-.".contains(letter))
        && !host.is_empty()
        && !host.contains(' ')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_approval_is_a_url_with_a_host() {
        assert!(is_url("https://example.com/pull/1"));
        assert!(!is_url("see https://example.com") && !is_url("file:///approval"));
    }
}
