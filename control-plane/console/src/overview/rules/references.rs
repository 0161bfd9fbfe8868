//! Rules for objects that depend on another object: Ingresses, claims and admission webhooks.

use api::meta::namespace;
use serde_json::Value;

use super::Context;
use crate::overview::{
    limits::START_GRACE_S,
    object::{items, text},
    problem::Kind,
};

pub(super) fn ingress_class(ingress: &Value, context: &Context<'_>) -> Option<String> {
    // An Ingress that has an address is being served, even if its IngressClass is missing. Some ingress
    // controllers work without one.
    if ingress["status"]["loadBalancer"]["ingress"][0].is_object() {
        return None;
    }
    let annotated = ingress["metadata"]["annotations"]["kubernetes.io/ingress.class"].as_str();
    missing(Kind::INGRESS_CLASS, "", ingress["spec"]["ingressClassName"].as_str().or(annotated)?, context)
}

pub(super) fn backends(ingress: &Value, context: &Context<'_>) -> Option<String> {
    let paths = items(&ingress["spec"]["rules"]).flat_map(|rule| items(&rule["http"]["paths"]));
    let backends = paths.map(|path| &path["backend"]).chain([&ingress["spec"]["defaultBackend"]]);
    backends.map(|backend| &backend["service"]).find_map(|service| {
        let port =
            &service["port"][if text(&service["port"]["name"]).is_empty() { "number" } else { "name" }];
        service_port(namespace(ingress), service["name"].as_str()?, port, context)
    })
}

pub(super) fn tls_secrets(ingress: &Value, context: &Context<'_>) -> Option<String> {
    items(&ingress["spec"]["tls"])
        .find_map(|tls| missing(Kind::SECRET, namespace(ingress), text(&tls["secretName"]), context))
}

pub(super) fn storage_class(claim: &Value, context: &Context<'_>) -> Option<String> {
    missing(Kind::STORAGE_CLASS, "", text(&claim["spec"]["storageClassName"]), context)
}

pub(super) fn unbound(claim: &Value, context: &Context<'_>) -> Option<String> {
    let class = context.objects.get(Kind::STORAGE_CLASS, "", text(&claim["spec"]["storageClassName"]));
    let class = class.and_then(|class| class.tree().ok()).unwrap_or_default();
    let waits_for_pod = class["volumeBindingMode"] == "WaitForFirstConsumer"
        && text(&claim["spec"]["volumeName"]).is_empty()
        && claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"].is_null();
    (!waits_for_pod && context.age_s(claim) >= START_GRACE_S)
        .then(|| "No volume matches it, and none was provisioned.".to_owned())
}

pub(super) fn lost_claim(claim: &Value, _: &Context<'_>) -> Option<String> {
    let volume = claim["spec"]["volumeName"].as_str()?;
    Some(format!("PersistentVolume {volume} was deleted or is bound to another claim."))
}

pub(super) fn webhooks(configuration: &Value, context: &Context<'_>) -> Option<String> {
    items(&configuration["webhooks"]).find_map(|webhook| {
        let service = &webhook["clientConfig"]["service"];
        let (namespace, name) = (service["namespace"].as_str()?, service["name"].as_str()?);
        let cause = service_port(namespace, name, &service["port"], context).or_else(|| {
            (context.age_s(configuration) >= START_GRACE_S
                && !context.services.get(namespace, name)?.is_ready())
            .then(|| format!("Service {namespace}/{name} has no ready endpoints."))
        })?;
        let effect = if webhook["failurePolicy"] == "Ignore" { "skip it" } else { "are rejected" };
        Some(format!("{cause} Requests that match {} {effect}.", text(&webhook["name"])))
    })
}

fn service_port(namespace: &str, name: &str, port: &Value, context: &Context<'_>) -> Option<String> {
    match context.services.get(namespace, name) {
        Some(service) => {
            (!service.has_port(port)).then(|| format!("Service {namespace}/{name} has no port {port}."))
        }
        None => missing(Kind::SERVICE, namespace, name, context),
    }
}

fn missing(kind: Kind, namespace: &str, name: &str, context: &Context<'_>) -> Option<String> {
    (!name.is_empty() && context.objects.is_missing(kind, namespace, name))
        .then(|| format!("{} does not exist.", kind.named(namespace, name)))
}
