//! Test fixtures: Services, Secrets and ConfigMaps.

use std::sync::{Arc, LazyLock};

use http::{HeaderMap, HeaderName, HeaderValue, Method};
use k8s_openapi::{
    ByteString,
    api::core::v1::{ConfigMap, Secret},
};
use serde_json::{Value, json};

use crate::{
    Plan,
    backends::Backends,
    material::{Material, Source},
    table::{RequestHead, Rule},
};

pub fn read<T: serde::de::DeserializeOwned>(value: Value) -> Arc<T> {
    Arc::new(serde_json::from_value(value).unwrap())
}

/// Builds an object named `namespace/name`. It has no creation timestamp, so sorting by age falls back to
/// name order.
pub fn object<T: serde::de::DeserializeOwned>(key: &str, spec: Value) -> Arc<T> {
    let (namespace, name) = key.split_once('/').unwrap_or(("ns", key));
    read(json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec}))
}

pub fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
    pairs
        .iter()
        .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)))
        .collect()
}

/// The Services `ns/a`, `ns/b` and `other/c` have one ready pod each: 10.0.0.1, 2 and 3. Their ports are
/// `http` (80), `alt` (81) and `dns` (53, UDP). Each is also the derived Service of the ServiceImport
/// `all-NAME`.
pub fn with_backends<T>(plan: impl FnOnce(&mut Backends<'_>) -> T) -> T {
    let ports = json!([{"name": "http", "port": 80}, {"name": "alt", "port": 81, "targetPort": 8081}, {"name": "dns", "port": 53, "protocol": "UDP"}]);
    let (mut services, mut slices) = (Vec::new(), Vec::new());
    for (namespace, name, ip) in
        [("ns", "a", "10.0.0.1"), ("ns", "b", "10.0.0.2"), ("other", "c", "10.0.0.3")]
    {
        let metadata =
            json!({"namespace": namespace, "name": name, "labels": {"kubernetes.io/service-name": name}});
        let endpoints =
            json!([{"addresses": [ip]}, {"addresses": ["9.9.9.9"], "conditions": {"ready": false}}]);
        let mut derived = metadata.clone();
        derived["ownerReferences"] = json!([{"apiVersion": "multicluster.x-k8s.io/v1beta1", "kind": "ServiceImport",
            "name": format!("all-{name}"), "uid": "1", "controller": true}]);
        services.push(read(json!({"metadata": derived, "spec": {"ports": ports}})));
        slices.push(read(
            json!({"metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints}),
        ));
    }
    plan(&mut Backends::new(&services, &slices))
}

/// Looks up test data. Every namespace has the Secrets `cert`, `users` and `malformed`, and the ConfigMaps
/// `ca` and `malformed`.
pub fn lookup(source: &Source) -> Option<Arc<Material>> {
    static PEM: LazyLock<(String, String)> = LazyLock::new(|| {
        let certificate = key_pair::self_signed("a.io").unwrap();
        (certificate.cert.pem(), certificate.signing_key.serialize_pem())
    });
    let (Source::Secret((namespace, name)) | Source::ConfigMap((namespace, name))) = source;
    let data = match name.as_str() {
        "cert" => vec![("tls.crt", PEM.0.as_str()), ("tls.key", &PEM.1)],
        "ca" => vec![("ca.crt", PEM.0.as_str())],
        "users" => vec![("auth", "# staff\nann:hash:comment\nann:later\n")],
        "malformed" => vec![("tls.crt", "x"), ("tls.key", "x"), ("ca.crt", "x")],
        _ => return None,
    };
    let metadata = serde_json::from_value(json!({"namespace": namespace, "name": name})).unwrap();
    let data = data.into_iter().map(|(key, text)| (key.to_owned(), text.to_owned()));
    Some(Arc::new(match source {
        Source::Secret(_) => {
            let data = Some(data.map(|(key, text)| (key, ByteString(text.into_bytes()))).collect());
            Material::of_secret(&Secret { metadata, data, ..Secret::default() })
        }
        Source::ConfigMap(_) => Material::of_config_map(&ConfigMap {
            metadata,
            data: Some(data.collect()),
            ..ConfigMap::default()
        }),
    }))
}

/// The rule for a GET of `host/path`.
pub fn rule<'a>(plan: &'a Plan, port: u16, url: &str) -> Option<&'a Rule> {
    let (host, path) = url.split_at(url.find('/').unwrap());
    let request = RequestHead { host, path, query: "", method: &Method::GET, headers: &HeaderMap::new() };
    plan.ports.get(&port)?.listeners.nearest(host)?.table.find(&request)
}

/// Returns the name of the Service that a rule routes to, or the response status code.
pub fn outcome(rule: Option<&Rule>, headers: &HeaderMap) -> String {
    let Some(rule) = rule else { return "404".into() };
    let pod = rule.target(headers, u32::MAX / 2).and_then(|target| target.backend.pods.first());
    match (rule.behavior.refusal, pod.map(|pod| pod.ip().to_string()).as_deref()) {
        (Some(code), _) => code.to_string(),
        (None, Some("10.0.0.1")) => "a".into(),
        (None, Some("10.0.0.2")) => "b".into(),
        (None, Some("10.0.0.3")) => "c".into(),
        (None, None) if rule.rank == crate::table::Rank::LastResort && rule.backends.0.is_empty() => {
            "404".into()
        }
        (None, other) => other.unwrap_or("500").into(),
    }
}

pub fn get(plan: &Plan, port: u16, url: &str) -> String {
    outcome(rule(plan, port, url), &HeaderMap::new())
}
