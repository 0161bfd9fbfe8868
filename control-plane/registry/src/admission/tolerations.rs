//! DefaultTolerationSeconds: by default, a pod tolerates a not-ready or unreachable node for five minutes.

use api::pointer::Pointer as _;
use serde_json::{Value, json};

use super::{Operation, Request};
use crate::{
    strategy::rules::{items, text},
    tree::set_default,
};

const KEYS: [&str; 2] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];

/// Adds the missing default tolerations. Also runs on update, so that replacing a pod with its original
/// manifest does not remove them.
pub(super) fn apply(request: &Request<'_>, pod: &mut Value) {
    if !request.is("", "pods", Operation::Create) && !request.is("", "pods", Operation::Update) {
        return;
    }
    for key in KEYS {
        let tolerates = items(pod.at("/spec/tolerations")).any(|toleration| {
            (text(toleration, "/key").is_empty() || text(toleration, "/key") == key)
                && matches!(text(toleration, "/effect"), "" | "NoExecute")
        });
        if tolerates {
            continue;
        }
        set_default(pod, &["spec", "tolerations"], json!([]));
        if let Some(list) = pod.at_mut("/spec/tolerations").and_then(Value::as_array_mut) {
            let seconds = request.server_options().default_toleration_s;
            list.push(json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}));
        }
    }
}
