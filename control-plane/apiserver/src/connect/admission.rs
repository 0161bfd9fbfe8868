//! Admission for connect requests. The request options are passed as an object, such as `PodExecOptions`.

use api::Status;
use serde_json::{Value, json};

use crate::{context::Context, query::Query};

/// Runs admission for a connect request.
pub async fn admit(context: &Context) -> Result<(), Status> {
    let what = &context.what;
    let options = options(&what.resource, &what.subresource, &context.query, &what.rest);
    let audit = context.audit.annotations();
    context.registry.admit_connect(&context.requester.caller, &what.target(), options, audit).await
}

fn options(resource: &str, subresource: &str, params: &Query, path: &str) -> Value {
    let kind = match (resource, subresource) {
        (_, "attach") => "PodAttachOptions",
        (_, "exec") => "PodExecOptions",
        (_, "portforward") => "PodPortForwardOptions",
        ("services", _) => "ServiceProxyOptions",
        ("nodes", _) => "NodeProxyOptions",
        _ => "PodProxyOptions",
    };
    let mut options = json!({"kind": kind, "apiVersion": "v1"});
    match subresource {
        "proxy" => options["path"] = format!("/{path}").into(),
        "portforward" => {
            let ports = params.all("ports").flat_map(|ports| ports.split(','));
            let ports: Vec<u16> = ports.filter_map(|port| port.parse().ok()).collect();
            if !ports.is_empty() {
                options["ports"] = json!(ports);
            }
        }
        _ => {
            for flag in ["stdin", "stdout", "stderr", "tty"] {
                if params.flag(flag) {
                    options[flag] = true.into();
                }
            }
            if let Some(container) = params.get("container").filter(|container| !container.is_empty()) {
                options["container"] = container.into();
            }
            if subresource == "exec" {
                options["command"] = params.all("command").collect();
            }
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_options_have_the_kind_of_their_subresource() {
        for (resource, subresource, query, expected) in [
            (
                "pods",
                "exec",
                "command=ls&command=-l&stdout=true&container=c",
                json!({"kind": "PodExecOptions", "apiVersion": "v1", "stdout": true, "container": "c", "command": ["ls", "-l"]}),
            ),
            (
                "pods",
                "portforward",
                "ports=80,443",
                json!({"kind": "PodPortForwardOptions", "apiVersion": "v1", "ports": [80, 443]}),
            ),
            (
                "services",
                "proxy",
                "",
                json!({"kind": "ServiceProxyOptions", "apiVersion": "v1", "path": "/a/b"}),
            ),
        ] {
            assert_eq!(options(resource, subresource, &Query::parse(query), "a/b"), expected);
        }
    }
}
