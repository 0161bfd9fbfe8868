//! Builds the Service that gives a Gateway dedicated addresses, and the EndpointSlices that point it at the
//! nodes. Performs no I/O.
//!
//! Every node is an endpoint and both traffic policies are `Local`, so a connection stays on the receiving
//! node and the Gateway sees the client's address.

use std::{net::IpAddr, sync::Arc};

use api::names::{is_dns_label, is_label_value};
use client::refs;
use k8s_openapi::{
    api::core::v1::{Node, Service},
    apimachinery::pkg::apis::meta::v1::LabelSelector,
};
use routes::gateway::{Placement, SERVICE_LABEL, belongs_to_gateway, kinds::Gateway};
use serde_json::{Value, json};

use crate::endpoints::{MANAGED_BY, SERVICE_NAME};

/// The Gateway API label for resources generated for a Gateway.
const GATEWAY_NAME: &str = "gateway.networking.k8s.io/gateway-name";

/// Records which labels and annotations were propagated from the Gateway, so that only those are ever
/// removed.
const PROPAGATED: &str = "kontiki.io/propagated";

/// The `managed-by` label value of the slices.
pub(super) const MANAGER: &str = "gateway-controller.kontiki.io";

/// The maximum number of endpoints per slice.
const ENDPOINTS_MAX: usize = 1000;

/// Returns the Service name suggested by the specification, or a UID-based name if that is invalid or taken.
pub(super) fn name(gateway: &Gateway, find: impl Fn(&str) -> Option<Arc<Service>>) -> String {
    let usual = format!("{}-{}", refs::name(gateway), gateway.spec.gateway_class_name);
    // The name does not count as taken if the Service belongs to a deleted Gateway with the same name,
    // because that Service is about to be garbage collected.
    let is_leftover = |service: Arc<Service>| {
        let owner = refs::controller_of(&service.metadata);
        belongs_to_gateway(&service) && owner.is_some_and(|owner| owner.name == refs::name(gateway))
    };
    let is_valid = is_dns_label(&usual) && usual.starts_with(|first: char| first.is_ascii_alphabetic());
    if is_valid && find(&usual).is_none_or(is_leftover) {
        usual
    } else {
        format!("gateway-{}", refs::uid(gateway))
    }
}

/// Returns the managed Service fields as a merge patch, or `None` if no Service is needed. An existing
/// Service is kept even if it is no longer required, because clients may use its addresses.
pub(super) fn desired_service(gateway: &Gateway, placement: &Placement) -> Option<Value> {
    let is_needed = !placement.is_at_nodes || gateway.requires_service() || placement.service.is_some();
    if !is_needed || placement.ports.is_empty() {
        return None;
    }
    let record =
        placement.service.as_ref().and_then(|service| service.metadata.annotations.as_ref()?.get(PROPAGATED));
    let before: Value = record.and_then(|text| api::json::from_str(text).ok()).unwrap_or_default();
    let mut metadata = json!({"labels": {}, "annotations": {}});
    let mut propagated = json!({});
    for field in ["labels", "annotations"] {
        for key in before[field].as_array().into_iter().flatten().filter_map(Value::as_str) {
            metadata[field][key] = Value::Null;
        }
        let entries = || {
            let all = gateway.spec.infrastructure[field].as_object().into_iter().flatten();
            all.filter(|(_, value)| value.is_string())
        };
        entries().for_each(|(key, value)| metadata[field][key] = value.clone());
        propagated[field] = entries().map(|(key, _)| key.as_str()).collect();
    }
    metadata["annotations"][PROPAGATED] = propagated.to_string().into();
    metadata["labels"][SERVICE_LABEL.0] = SERVICE_LABEL.1.into();
    metadata["labels"][GATEWAY_NAME] = Some(refs::name(gateway)).filter(|name| is_label_value(name)).into();
    let ports = placement.ports.iter().map(|&(protocol, port)| {
        let node_port = placement.node_port((protocol, port));
        json!({"name": port_name(protocol, port), "protocol": protocol, "port": port, "targetPort": port, "nodePort": node_port})
    });
    let spec = json!({
        "type": "LoadBalancer",
        "ipFamilyPolicy": "PreferDualStack",
        "externalTrafficPolicy": "Local",
        "internalTrafficPolicy": "Local",
        "loadBalancerIP": gateway.static_addresses().first(),
        "ports": ports.collect::<Vec<_>>(),
    });
    Some(json!({"metadata": metadata, "spec": spec}))
}

/// Returns whether the object already has every value in the patch.
pub(super) fn has(object: &Value, patch: &Value) -> bool {
    match patch {
        Value::Object(fields) => fields.iter().all(|(name, value)| has(&object[name], value)),
        Value::Array(items) => {
            let known = object.as_array().map_or(&[][..], Vec::as_slice);
            known.len() == items.len() && known.iter().zip(items).all(|(known, item)| has(known, item))
        }
        _ => object == patch,
    }
}

/// Removes nulls from a patch, so that it can be used to create an object.
pub(super) fn without_nulls(patch: &Value) -> Value {
    match patch {
        Value::Object(fields) => {
            let set = fields.iter().filter(|(_, value)| !value.is_null());
            set.map(|(name, value)| (name.clone(), without_nulls(value))).collect()
        }
        Value::Array(items) => items.iter().map(without_nulls).collect(),
        other => other.clone(),
    }
}

/// Builds the EndpointSlices for a Gateway's Service. Unready nodes are included, because they may only have
/// lost contact with the control plane. Including them is safe, since no node forwards this traffic to
/// another node.
pub(super) fn slices(service: &Service, placement: &Placement, nodes: &[Arc<Node>]) -> Vec<Value> {
    let ports = placement.ports.iter().filter_map(|&(protocol, port)| {
        let target = if placement.is_at_nodes { port } else { placement.node_port((protocol, port))? };
        Some(json!({"name": port_name(protocol, port), "protocol": protocol, "port": target}))
    });
    let ports: Vec<Value> = ports.collect();
    let mut nodes: Vec<&Node> = nodes.iter().map(|node| &**node).collect();
    nodes.sort_by_key(|node| refs::name(*node));
    let mut slices = Vec::new();
    for family in service.spec.iter().flat_map(|spec| spec.ip_families.iter().flatten()) {
        let endpoints: Vec<Value> = nodes.iter().filter_map(|node| endpoint(node, family)).collect();
        slices.extend(endpoints.chunks(ENDPOINTS_MAX).enumerate().map(|(number, endpoints)| {
            let metadata = json!({
                "namespace": refs::namespace(service),
                "name": format!("{}-{}-{number}", refs::name(service), family.to_lowercase()),
                "labels": {SERVICE_NAME: refs::name(service), MANAGED_BY: MANAGER},
                "ownerReferences": [refs::controller_reference(service)],
            });
            json!({"metadata": metadata, "addressType": family, "ports": ports, "endpoints": endpoints})
        }));
    }
    slices
}

/// Selects the Services that were created for a Gateway of this name.
pub(super) fn selector(gateway: &Gateway) -> LabelSelector {
    let labels = [SERVICE_LABEL, (GATEWAY_NAME, refs::name(gateway))];
    let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
    LabelSelector { match_labels: Some(labels.into()), match_expressions: None }
}

/// Builds a node's endpoint. Skips loopback addresses, which the API rejects.
fn endpoint(node: &Node, family: &str) -> Option<Value> {
    if crate::loadbalancer::plan::is_simulated(node) {
        return None;
    }
    let internal = node.status.as_ref()?.addresses.iter().flatten().filter(|one| one.type_ == "InternalIP");
    let mut addresses = internal.filter_map(|one| one.address.parse::<IpAddr>().ok());
    let address =
        addresses.find(|address| address.is_ipv4() == (family == "IPv4") && !address.is_loopback())?;
    Some(json!({"addresses": [address], "nodeName": refs::name(node), "conditions": {"ready": true}}))
}

fn port_name(protocol: &str, port: i32) -> String {
    format!("{}-{port}", protocol.to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gateway(name: &str, spec: Value) -> Gateway {
        let mut gateway: Gateway =
            serde_json::from_value(json!({"metadata": {"name": name, "uid": "u"}, "spec": spec})).unwrap();
        gateway.spec.gateway_class_name = "k".into();
        gateway
    }

    fn placed(is_at_nodes: bool, service: Option<&Value>) -> Placement {
        let service =
            service.map(|service| Arc::new(serde_json::from_value(without_nulls(service)).unwrap()));
        Placement { is_at_nodes, service, ports: [("TCP", 80)].into() }
    }

    #[test]
    fn a_service_has_the_usual_name_if_it_can() {
        let owned_by = |owner: &str| {
            let owner = refs::controller_reference(&gateway(owner, json!({})));
            json!({"metadata": {"labels": {SERVICE_LABEL.0: SERVICE_LABEL.1}, "ownerReferences": [owner]}})
        };
        for (own, there, expect) in [
            ("web", None, "web-k"),
            ("web", Some(owned_by("web")), "web-k"),
            ("web", Some(owned_by("other")), "gateway-u"),
            ("web", Some(json!({})), "gateway-u"),
            ("a.io", None, "gateway-u"),
            ("1st", None, "gateway-u"),
        ] {
            let there = placed(false, there.as_ref()).service;
            assert_eq!(name(&gateway(own, json!({})), |_| there.clone()), expect);
        }
    }

    #[test]
    fn a_gateway_on_the_nodes_gets_a_service_only_on_request() {
        for (spec, is_at_nodes, expect) in [
            (json!({}), true, false),
            (json!({}), false, true),
            (json!({"addresses": [{}]}), true, true),
            (json!({"infrastructure": {"labels": {"a": "b"}}}), true, true),
        ] {
            assert_eq!(desired_service(&gateway("web", spec), &placed(is_at_nodes, None)).is_some(), expect);
        }
    }

    #[test]
    fn only_propagated_metadata_is_removed() {
        let infrastructure = json!({"labels": {"team": "a"}, "annotations": {"old": "1", "kept": "1"}});
        let first =
            gateway("web", json!({"infrastructure": infrastructure, "addresses": [{"value": "192.0.2.1"}]}));
        let mut service = desired_service(&first, &placed(false, None)).unwrap();
        assert!(has(&service, &json!({"metadata": infrastructure, "spec": {"loadBalancerIP": "192.0.2.1"}})));
        assert_eq!(service["metadata"]["labels"][GATEWAY_NAME], "web");
        service["metadata"]["annotations"]["theirs"] = "1".into();
        service["spec"]["ports"][0]["nodePort"] = 30_080.into();
        let placement = placed(false, Some(&service));
        assert!(has(&service, &desired_service(&first, &placement).unwrap()));

        let second = gateway("web", json!({"infrastructure": {"annotations": {"kept": "2"}}}));
        let patch = desired_service(&second, &placement).unwrap();
        let record = json!({"labels": [], "annotations": ["kept"]}).to_string();
        assert_eq!(patch["metadata"]["annotations"], json!({"old": null, "kept": "2", PROPAGATED: record}));
        assert_eq!(
            [patch.pointer("/metadata/labels/team"), patch.pointer("/spec/loadBalancerIP")],
            [Some(&Value::Null); 2]
        );
        assert_eq!(patch["spec"]["ports"][0]["nodePort"], 30_080);
    }

    #[test]
    fn slices_lead_to_the_port_on_which_the_nodes_listen() {
        let service = json!({"metadata": {"name": "s"}, "spec": {"ipFamilies": ["IPv4", "IPv6"], "ports": [{"port": 80, "nodePort": 30_080}]}});
        let addresses =
            ["10.0.0.1", "fd00::1"].map(|address| json!({"type": "InternalIP", "address": address}));
        let node = json!({"metadata": {"name": "n"}, "status": {"addresses": addresses}});
        let node = Arc::new(serde_json::from_value(node).unwrap());
        let nodes = vec![node; ENDPOINTS_MAX + 1];
        for (is_at_nodes, port) in [(true, 80), (false, 30_080)] {
            let placement = placed(is_at_nodes, Some(&service));
            let slices = slices(placement.service.as_ref().unwrap(), &placement, &nodes);
            let names: Vec<_> = slices.iter().map(|slice| &slice["metadata"]["name"]).collect();
            assert_eq!(names, ["s-ipv4-0", "s-ipv4-1", "s-ipv6-0", "s-ipv6-1"]);
            let expect = json!({"ports": [{"name": "tcp-80", "port": port}], "endpoints": [{"addresses": ["fd00::1"], "nodeName": "n"}]});
            assert!(has(&slices[3], &expect));
        }
    }
}
