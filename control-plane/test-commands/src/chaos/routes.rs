//! Decides how the API server reaches the program's webhooks.
//!
//! A Service that selects the operator's pods gets an EndpointSlice for a relay on this machine. Its webhooks
//! keep their Service, so the program may also create them or replace their `caBundle`. Any other webhook
//! that names a Service gets the URL of the relay to `{webhook-port}`.

use api::meta;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use super::{
    manifests::{items, namespace, text},
    pod::Container,
};

/// A port of a Service that leads to the program.
#[derive(Debug)]
pub(super) struct Route {
    namespace: String,
    service: String,
    port_name: String,
    pub(super) container_port: u16,
}

impl Route {
    pub(super) fn all(objects: &[&Value], container: &Container) -> Vec<Self> {
        let labels = &container.template()["metadata"]["labels"];
        let selects_pod = |service: &Value| {
            let selector = service["spec"]["selector"].as_object().filter(|selector| !selector.is_empty());
            namespace(service) == namespace(&container.workload)
                && selector.is_some_and(|selector| selector.iter().all(|(key, value)| labels[key] == *value))
        };
        let route = |service: &Value, port: &Value| {
            let number = match &port["targetPort"] {
                Value::Null => &port["port"],
                name @ Value::String(_) => {
                    &items(&container.spec["ports"]).find(|port| port["name"] == *name)?["containerPort"]
                }
                number => number,
            };
            Some(Self {
                namespace: namespace(service).to_owned(),
                service: meta::name(service).to_owned(),
                port_name: text(&port["name"]).to_owned(),
                container_port: number.as_u64()?.try_into().ok()?,
            })
        };
        let services = objects.iter().filter(|object| object["kind"] == "Service" && selects_pod(object));
        services.flat_map(|it| items(&it["spec"]["ports"]).filter_map(|port| route(it, port))).collect()
    }

    /// The name that the API server expects in the serving certificate.
    pub(super) fn hostname(&self) -> String {
        format!("{}.{}.svc", self.service, self.namespace)
    }

    pub(super) fn endpoint_slice(&self, number: usize, relay_port: u16) -> Value {
        json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {
                "name": format!("{}-chaos-{number}", self.service),
                "namespace": self.namespace,
                "labels": {"kubernetes.io/service-name": self.service},
            },
            // A slice of IP addresses cannot contain the loopback address.
            "addressType": "FQDN",
            "endpoints": [{"addresses": ["127.0.0.1"]}],
            "ports": [{"name": self.port_name, "port": relay_port}],
        })
    }
}

/// Removes the admission webhooks of Services that do not lead to the program, and returns their names.
pub(super) fn remove_unrouted(object: &mut Value, routes: &[Route]) -> Vec<String> {
    let Some(webhooks) = object.get_mut("webhooks").and_then(Value::as_array_mut) else { return Vec::new() };
    let is_unrouted =
        |webhook: &mut Value| webhook["clientConfig"].get("service").is_some_and(|it| !is_routed(it, routes));
    webhooks.extract_if(.., is_unrouted).map(|webhook| text(&webhook["name"]).to_owned()).collect()
}

/// Points the admission or conversion webhooks of an object at the program, whose CA is `ca`.
pub(super) fn redirect(object: &mut Value, routes: &[Route], relay_port: u16, ca: &str) {
    let configurations = if object["kind"] == "CustomResourceDefinition" {
        Vec::from_iter(object.pointer_mut("/spec/conversion/webhook/clientConfig"))
    } else {
        let webhooks = object.get_mut("webhooks").and_then(Value::as_array_mut).into_iter().flatten();
        webhooks.filter_map(|webhook| webhook.get_mut("clientConfig")).collect()
    };
    for configuration in configurations {
        let Some(service) = configuration.get("service") else { continue };
        let bundle = STANDARD.decode(text(&configuration["caBundle"])).unwrap_or_default();
        if !is_routed(service, routes) {
            let url = format!("https://127.0.0.1:{relay_port}{}", text(&service["path"]));
            *configuration = json!({"url": url, "caBundle": STANDARD.encode(ca)});
        } else if bundle.trim_ascii().is_empty() {
            // A chart that sets the bundle also has a Secret with its own certificate.
            configuration["caBundle"] = STANDARD.encode(ca).into();
        }
    }
}

fn is_routed(service: &Value, routes: &[Route]) -> bool {
    routes.iter().any(|route| service["namespace"] == route.namespace && service["name"] == route.service)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routes(namespace: &str, selector: Value, port: Value) -> Vec<Route> {
        let container = Container {
            workload: json!({"spec": {"template": {"metadata": {"labels": {"app": "shop", "tier": "a"}}}}}),
            spec: json!({"ports": [{"name": "webhook", "containerPort": 9443}]}),
        };
        let service = json!({"kind": "Service", "metadata": {"name": "hooks", "namespace": namespace},
            "spec": {"selector": selector, "ports": [{"port": 443, "targetPort": port}]}});
        Route::all(&[&service], &container)
    }

    #[test]
    fn a_service_that_selects_the_pod_leads_to_a_container_port() {
        for (namespace, selector, port, expected) in [
            ("default", json!({"app": "shop"}), json!(8443), Some(8443)),
            ("", json!({"app": "shop"}), json!("webhook"), Some(9443)),
            ("default", json!({"app": "shop"}), json!(null), Some(443)),
            ("default", json!({"app": "shop"}), json!("sidecar"), None),
            ("default", json!({"app": "shop", "tier": "b"}), json!(8443), None),
            ("default", json!({}), json!(8443), None),
            ("other", json!({"app": "shop"}), json!(8443), None),
        ] {
            assert_eq!(routes(namespace, selector, port).pop().map(|route| route.container_port), expected);
        }
    }

    #[test]
    fn webhooks_are_redirected_unless_their_service_has_a_route() {
        let routes = routes("default", json!({"app": "shop"}), json!(8443));
        let service = |name: &str| json!({"namespace": "default", "name": name, "path": "/a"});
        let routed = |bundle: &str| json!({"service": service("hooks"), "caBundle": bundle});
        for (before, after, is_removable) in [
            (json!({"service": service("hooks")}), routed("Y2E="), false),
            (routed("Cg=="), routed("Y2E="), false),
            (routed("b3du"), routed("b3du"), false),
            (
                json!({"service": service("b")}),
                json!({"url": "https://127.0.0.1:7/a", "caBundle": "Y2E="}),
                true,
            ),
            (json!({"url": "https://example.com"}), json!({"url": "https://example.com"}), false),
        ] {
            let admission = |config: &Value| json!({"webhooks": [{"name": "w", "clientConfig": config}]});
            let conversion = |config: &Value| {
                json!({"kind": "CustomResourceDefinition",
                    "spec": {"conversion": {"webhook": {"clientConfig": config}}}})
            };
            for build in [admission, conversion] {
                let mut object = build(&before);
                redirect(&mut object, &routes, 7, "ca");
                assert_eq!(object, build(&after));
            }
            assert_eq!(remove_unrouted(&mut admission(&before), &routes) == ["w"], is_removable);
        }
    }
}
