//! Service environment variables in the Docker links format.

use std::{collections::BTreeMap, sync::Arc};

use client::Informer;
use k8s_openapi::api::core::v1::{Service, ServicePort};

use crate::budget::{Budget, Exceeded};

/// The namespace of the API server's Service, which every pod sees.
const MASTER_NAMESPACE: &str = "default";
/// The name of the API server's Service.
const MASTER_NAME: &str = "kubernetes";

/// Returns only the Services that can contribute variables to a pod in `namespace`. A cluster can have
/// thousands of others.
pub fn visible(all: &Informer<Service>, namespace: &str, links: bool) -> Vec<Arc<Service>> {
    let mut visible = if links { all.in_namespace(namespace) } else { Vec::new() };
    // Skip Services derived from ServiceImports: other clusters control their number, and too many variables
    // prevent a container from starting.
    visible.retain(|service| {
        client::refs::controller_of(&service.metadata).is_none_or(|owner| owner.kind != "ServiceImport")
    });
    visible.extend(all.find(MASTER_NAMESPACE, MASTER_NAME));
    visible
}

/// Returns the service variables for a pod in `namespace`. If `links` is false, only the `kubernetes` Service
/// is included.
pub fn variables<'a>(
    namespace: &str,
    links: bool,
    services: impl IntoIterator<Item = &'a Service>,
    budget: &Budget,
) -> Result<BTreeMap<String, String>, Exceeded> {
    let mut chosen: BTreeMap<&str, &Service> = BTreeMap::new();
    for service in services.into_iter().filter(|service| cluster_ip(service).is_some()) {
        let name = service.metadata.name.as_deref().unwrap_or("");
        let from = service.metadata.namespace.as_deref().unwrap_or("");
        let master = from == MASTER_NAMESPACE && name == MASTER_NAME;
        // A Service in the pod's namespace takes precedence over the API server's Service of the same name.
        if from == namespace && (links || master) {
            chosen.insert(name, service);
        } else if master {
            chosen.entry(name).or_insert(service);
        }
    }
    let mut variables = BTreeMap::new();
    for (name, service) in chosen {
        of_service(name, service, budget, &mut variables)?;
    }
    Ok(variables)
}

fn of_service(
    name: &str,
    service: &Service,
    budget: &Budget,
    out: &mut BTreeMap<String, String>,
) -> Result<(), Exceeded> {
    // Only the text counts, so that an environment that Linux accepts fits.
    let mut add = |name: String, value: String| {
        budget.spend(name.len() + value.len()).map(|()| _ = out.insert(name, value))
    };
    let Some(spec) = &service.spec else { return Ok(()) };
    let ports = spec.ports.as_deref().unwrap_or(&[]);
    let (Some(ip), Some(first)) = (cluster_ip(service), ports.first()) else { return Ok(()) };
    let prefix = upper(name);
    add(format!("{prefix}_SERVICE_HOST"), ip.to_owned())?;
    add(format!("{prefix}_SERVICE_PORT"), first.port.to_string())?;
    for port in ports.iter().filter(|p| p.name.as_deref().is_some_and(|n| !n.is_empty())) {
        let named = upper(port.name.as_deref().unwrap_or(""));
        add(format!("{prefix}_SERVICE_PORT_{named}"), port.port.to_string())?;
    }
    let address = if ip.contains(':') { format!("[{ip}]") } else { ip.to_owned() };
    add(format!("{prefix}_PORT"), url(&address, first))?;
    for port in ports {
        let protocol = port.protocol.as_deref().unwrap_or("TCP");
        let link = format!("{prefix}_PORT_{}_{protocol}", port.port);
        add(link.clone(), url(&address, port))?;
        add(format!("{link}_PROTO"), protocol.to_lowercase())?;
        add(format!("{link}_PORT"), port.port.to_string())?;
        add(format!("{link}_ADDR"), ip.to_owned())?;
    }
    Ok(())
}

fn cluster_ip(service: &Service) -> Option<&str> {
    service.spec.as_ref()?.cluster_ip.as_deref().filter(|ip| !ip.is_empty() && *ip != "None")
}

fn url(address: &str, port: &ServicePort) -> String {
    let protocol = port.protocol.as_deref().unwrap_or("TCP").to_lowercase();
    format!("{protocol}://{address}:{}", port.port)
}

fn upper(name: &str) -> String {
    name.to_uppercase().replace('-', "_")
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;
    use serde_json::json;

    use super::{Budget, variables};

    fn service(namespace: &str, name: &str, ip: &str) -> Service {
        serde_json::from_value(json!({
            "metadata": {"namespace": namespace, "name": name},
            "spec": {"clusterIP": ip, "ports": [{"port": 80, "name": "http", "protocol": "TCP"}]},
        }))
        .unwrap()
    }

    #[test]
    fn services_of_the_namespace_and_the_api_are_shown() {
        let services = [
            service("shop", "my-db", "10.0.0.1"),
            service("other", "db", "10.0.0.2"),
            service("shop", "headless", "None"),
            service("shop", "kubernetes", "None"),
            service("default", "kubernetes", "10.0.0.3"),
        ];
        let budget = |bytes| Budget::new("the variables", bytes);
        let env = variables("shop", true, &services, &budget(1000)).unwrap();
        assert_eq!(env["MY_DB_SERVICE_HOST"], "10.0.0.1");
        assert_eq!(env["MY_DB_SERVICE_PORT_HTTP"], "80");
        assert_eq!(env["MY_DB_PORT_80_TCP"], "tcp://10.0.0.1:80");
        assert_eq!(env["KUBERNETES_SERVICE_HOST"], "10.0.0.3");
        assert!(!env.keys().any(|k| k.starts_with("DB_") || k.starts_with("HEADLESS_")));
        let without = variables("shop", false, &services, &budget(1000)).unwrap();
        assert!(without.keys().all(|k| k.starts_with("KUBERNETES_")));
    }

    #[test]
    fn all_services_share_one_budget() {
        let services: Vec<_> = (0..10).map(|n| service("shop", &format!("s{n}"), "10.0.0.1")).collect();
        let fits = |count| variables("shop", true, &services[..count], &Budget::new("", 1000)).is_ok();
        assert!(fits(2) && !fits(10));
    }
}
