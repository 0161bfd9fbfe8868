//! Admission for connect requests. The request options are passed as an object, such as `PodExecOptions`.

use api::Status;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    context::Context,
    execute::Authorized,
    query::{self, Query},
};

/// The options of a connect request after admission. Handlers use these instead of the client's parameters,
/// because validating admission saw only the mutated options.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Admitted {
    /// Whether to connect standard input.
    pub stdin: bool,
    /// Whether to connect standard output.
    pub stdout: bool,
    /// Whether to connect standard error.
    pub stderr: bool,
    /// Whether to allocate a terminal.
    pub tty: bool,
    /// The container's name, or empty.
    pub container: String,
    /// The command to execute, with its arguments.
    pub command: Vec<String>,
    /// The ports to forward.
    pub ports: Vec<u16>,
    /// The decoded path to proxy to.
    path: String,
}

impl Admitted {
    /// Returns the encoded path to proxy to, without a leading slash. As upstream, it has no empty or dot
    /// segments, but keeps a trailing slash.
    pub fn encoded_path(&self) -> String {
        let mut segments = Vec::new();
        for segment in self.path.split('/') {
            match segment {
                "" | "." => {}
                ".." => _ = segments.pop(),
                name => segments.push(name),
            }
        }
        if self.path.ends_with('/') {
            segments.push("");
        }
        api::percent::encode_except(&segments.join("/"), |byte| {
            byte.is_ascii_alphanumeric() || b"-._~/$&+,:;=@".contains(&byte)
        })
    }
}

/// Runs admission for a connect request, and appends its warnings to `warnings`.
pub async fn admit(
    authorized: &Authorized<'_>,
    context: &Context,
    warnings: &mut Vec<String>,
) -> Result<Admitted, Status> {
    let what = &context.what;
    let path = (!what.rest.is_empty() || what.path.ends_with('/')).then_some(what.rest.as_str());
    let options = options(&what.resource, &what.subresource, &context.query, path)?;
    let (mut options, admission_warnings) = authorized.connect(options).await?;
    warnings.extend(admission_warnings);
    // A patch may clear a field by setting it to null.
    if let Some(fields) = options.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    api::json::from_value(options)
        .map_err(|why| Status::internal(format!("admission returned invalid options: {why}")))
}

/// Builds the options object. `path` is the part after the subresource and its slash, if there is a slash.
fn options(resource: &str, subresource: &str, params: &Query, path: Option<&str>) -> Result<Value, Status> {
    if params.get("dryRun").is_some() {
        return Err(Status::bad_request("dryRun is not supported"));
    }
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
        "proxy" => {
            if let Some(path) = path {
                options["path"] = format!("/{}", query::decode(path, false)).into();
            }
        }
        "portforward" => {
            let ports = params.all("ports").flat_map(|ports| ports.split(','));
            let ports = ports
                .map(|port| port.parse().map_err(|_| Status::bad_request(format!("invalid port {port:?}"))))
                .collect::<Result<Vec<u16>, Status>>()?;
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
    Ok(options)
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
            assert_eq!(
                options(resource, subresource, &Query::parse(query), Some("a/%62")).unwrap(),
                expected
            );
        }
        assert_eq!(options("pods", "portforward", &Query::parse("ports=80,x"), None).unwrap_err().code, 400);
    }

    #[test]
    fn a_proxy_request_without_a_slash_has_no_path() {
        let path = |rest| options("pods", "proxy", &Query::parse(""), rest).unwrap()["path"].take();
        assert_eq!([path(None), path(Some(""))], [Value::Null, json!("/")]);
    }

    #[test]
    fn a_proxy_path_is_cleaned() {
        for (path, expected) in
            [("", ""), ("//", ""), ("//metrics", "metrics"), ("/../a/./b/../c d/", "a/c%20d/")]
        {
            assert_eq!(
                Admitted { path: path.into(), ..Admitted::default() }.encoded_path(),
                expected,
                "{path}"
            );
        }
    }

    #[test]
    fn a_connect_request_cannot_be_a_dry_run() {
        let refused = options("pods", "exec", &Query::parse("command=rm&dryRun=All"), None).unwrap_err();
        assert_eq!((refused.code, refused.message.as_str()), (400, "dryRun is not supported"));
    }
}
