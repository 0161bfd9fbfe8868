//! The debugging pages `/flagz` and `/statusz`, as text or as objects of the `config.k8s.io` group.

use std::collections::BTreeMap;

use api::{Reason, Status};
use jiff::Timestamp;
use serde_json::{Value, json};
use tracing::level_filters::LevelFilter;

use super::KUBERNETES_VERSION;
use crate::{
    Options,
    context::Context,
    reply::{self, Reply},
    rest::{
        self,
        negotiate::{self, Encoding},
    },
};

const PATHS: [&str; 7] = ["/flagz", "/healthz", "/livez", "/metrics", "/readyz", "/statusz", "/version"];

/// The content of the pages.
pub struct Pages {
    started: Timestamp,
    /// Settings by the name of kube-apiserver's flag. Monitoring tools can read them, so none may be secret.
    flags: BTreeMap<&'static str, String>,
}

impl Pages {
    /// Records the start time and the settings of a server.
    pub fn new(options: &Options) -> Self {
        let path =
            |path: Option<&std::path::Path>| path.map(|path| path.display().to_string()).unwrap_or_default();
        let flags = BTreeMap::from([
            ("api-audiences", options.api_audiences.join(",")),
            ("authentication-config", path(options.authentication_config.as_deref())),
            ("authorization-config", path(options.authorization_config.as_deref())),
            ("bind-address", options.bind.ip().to_string()),
            ("secure-port", options.bind.port().to_string()),
            ("service-account-issuer", options.service_account_issuers().join(",")),
            ("token-auth-file", path(options.token_auth_file.as_deref())),
            ("v", verbosity(LevelFilter::current()).to_owned()),
        ]);
        Self { started: Timestamp::now(), flags }
    }

    /// Serves `/flagz`.
    pub fn flagz(&self, context: &Context) -> Reply {
        respond(context, "Flagz", json!({"flags": self.flags}))
    }

    /// Serves `/statusz`.
    pub fn statusz(&self, context: &Context) -> Reply {
        let status = json!({
            "startTime": self.started.strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
            "uptimeSeconds": Timestamp::now().duration_since(self.started).as_secs().max(0),
            "goVersion": "none",
            "binaryVersion": KUBERNETES_VERSION,
            "emulationVersion": format!("1.{}", context.registry.catalog().version().minor()),
            "paths": PATHS,
        });
        respond(context, "Statusz", status)
    }
}

/// Translates the most detailed log level in use to a verbosity of the Kubernetes logging conventions.
fn verbosity(level: LevelFilter) -> &'static str {
    let levels = [(LevelFilter::TRACE, "5"), (LevelFilter::DEBUG, "4"), (LevelFilter::INFO, "2")];
    levels.into_iter().find(|(known, _)| *known == level).map_or("0", |(_, verbosity)| verbosity)
}

/// Returns text by default. A client that wants an object must name its group, version and kind.
fn respond(context: &Context, kind: &str, mut page: Value) -> Reply {
    let ranges = negotiate::parse_accept(&context.headers);
    for range in &ranges {
        let encoding = match range.media.as_str() {
            "text/plain" | "text/*" | "*/*" => return Ok(reply::text(200, text(kind, &page))),
            "application/json" => Encoding::Json,
            "application/yaml" => Encoding::Yaml,
            "application/cbor" => Encoding::Cbor,
            _ => continue,
        };
        let version = range.parameter("v");
        let is_page = range.parameter("g") == "config.k8s.io" && range.parameter("as") == kind;
        if is_page && matches!(version, "v1alpha1" | "v1beta1") {
            page["apiVersion"] = format!("config.k8s.io/{version}").into();
            page["kind"] = kind.into();
            page["metadata"] = json!({"name": "apiserver"});
            let mut response = rest::encoded(200, encoding, page.to_string().as_bytes())?;
            if version == "v1alpha1" {
                let name = kind.to_lowercase();
                let warning =
                    format!("This version of the {name} endpoint is deprecated. Please use a newer version.");
                reply::warn(&mut response, &[warning]);
            }
            return Ok(response);
        }
    }
    if context.headers.get(http::header::ACCEPT).is_none_or(http::HeaderValue::is_empty) {
        return Ok(reply::text(200, text(kind, &page)));
    }
    let accepted = format!("text/plain, application/json;g=config.k8s.io;v=v1beta1;as={kind}");
    Err(Status::failure(
        Reason::NotAcceptable,
        format!("only the following media types are accepted: {accepted}"),
    ))
}

fn text(kind: &str, page: &Value) -> String {
    let fields = page.get("flags").unwrap_or(page).as_object().into_iter().flatten();
    let lines: String = fields
        .map(|(name, value)| {
            format!("{name}: {}\n", value.as_str().map_or_else(|| value.to_string(), str::to_owned))
        })
        .collect();
    let name = kind.to_lowercase();
    format!("\napiserver {name}\nWarning: This endpoint is not meant to be machine parseable.\n\n{lines}")
}
