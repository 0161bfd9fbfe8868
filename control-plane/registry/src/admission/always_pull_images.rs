//! AlwaysPullImages: makes nodes check a pod's credentials with the registry before they use a cached image.
//!
//! Unlike upstream's plugin, this one also covers ephemeral containers, which could otherwise run any cached
//! image.

use std::collections::BTreeSet;

use api::{Status, status::Cause};
use serde_json::Value;

use super::Request;
use crate::{
    strategy::rules::{items, text},
    tree::set,
};

const ALWAYS: &str = "Always";
/// The lists in a pod's spec whose items can have an image, with the image's pointer and the policy's path.
const LISTS: [(&str, &str, &[&str]); 4] = [
    ("initContainers", "/image", &["imagePullPolicy"]),
    ("containers", "/image", &["imagePullPolicy"]),
    ("ephemeralContainers", "/image", &["imagePullPolicy"]),
    ("volumes", "/image/reference", &["image", "pullPolicy"]),
];

/// The location of a pull policy that must be `Always`, but is not.
struct Violation {
    list: &'static str,
    index: usize,
    path: &'static [&'static str],
}

/// Sets the pull policies.
pub(super) fn apply(request: &Request<'_>, pod: &mut Value) {
    for Violation { list, index, path } in violations(request.old_object(), pod) {
        set(&mut pod["spec"][list][index], path, ALWAYS);
    }
}

/// Rejects a pod whose pull policies were changed by a later plugin or webhook.
pub(super) fn check(request: &Request<'_>, pod: &Value) -> Result<(), Status> {
    let Some(Violation { list, index, path }) = violations(request.old_object(), pod).pop() else {
        return Ok(());
    };
    let field = format!("spec.{list}[{index}].{}", path.join("."));
    let cause = Cause::not_supported(field, policy(&pod["spec"][list][index], path), &[ALWAYS]);
    Err(request.forbid(&format!("{}: {}", cause.field, cause.message)))
}

fn violations(old: Option<&Value>, pod: &Value) -> Vec<Violation> {
    // The policy is immutable, so a pod that predates the plugin keeps the cached images that it can already use.
    let mut exempt = BTreeSet::new();
    for (list, image, path) in LISTS {
        let cached =
            items(old.and_then(|old| old["spec"].get(list))).filter(|item| policy(item, path) != ALWAYS);
        exempt.extend(cached.map(|item| text(item, image)));
    }
    let mut found = Vec::new();
    for (list, image, path) in LISTS {
        for (index, item) in items(pod["spec"].get(list)).enumerate() {
            let image = text(item, image);
            if !image.is_empty() && policy(item, path) != ALWAYS && !exempt.contains(image) {
                found.push(Violation { list, index, path });
            }
        }
    }
    found
}

fn policy<'a>(item: &'a Value, path: &[&str]) -> &'a Value {
    path.iter().fold(item, |value, field| &value[*field])
}
