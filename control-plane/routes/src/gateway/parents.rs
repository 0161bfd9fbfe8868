//! Accepts or rejects Gateways and ListenerSets, and assigns ports to their listeners in order of precedence.

use super::{
    Condition, Objects, Statuses,
    claims::NodeListeners,
    kinds::{GROUP, Gateway, GatewayClass, ListenerSet, ObjectRef},
    listeners::{ManagedListener, Parent},
};
use crate::{Key, Owner, Plan, key, material::Lookup, precedence_key};

const SEE_LISTENERS: &str = "see the conditions of the listeners";

impl GatewayClass {
    /// Returns the `Accepted` condition for a GatewayClass that names this controller.
    pub fn accepted(&self) -> Condition {
        match self.spec.parameters_ref.is_null() {
            true => Condition::yes("Accepted"),
            false => Condition::no("Accepted", "InvalidParameters", "the controller takes no parameters"),
        }
    }
}

/// Adds the listeners of all Gateways, and then of all ListenerSets, to the routing plan, oldest first.
pub(super) fn open<'a>(
    plan: &mut Plan,
    objects: &'a Objects,
    lookup: Lookup<'_>,
    statuses: &mut Statuses,
) -> Vec<ManagedListener<'a>> {
    let mut gateways: Vec<&Gateway> = objects.managed_gateways().map(|gateway| &**gateway).collect();
    gateways.sort_by_key(|gateway| precedence_key(&gateway.metadata));
    let (mut all, mut parents, mut node_listeners) =
        (Vec::new(), Vec::new(), NodeListeners::recorded(objects, &plan.claims));
    for gateway in gateways {
        let owner = Owner { kind: "Gateway", key: key(&gateway.metadata) };
        let named =
            api::json::from_value::<ObjectRef>(gateway.spec.tls["backend"]["clientCertificateRef"].clone());
        let certificate =
            named.ok().map(|one| objects.identity(&owner, &one, lookup, "InvalidClientCertificateRef"));
        let client_certificate = certificate.clone().and_then(Result::ok);
        let placement = objects.place(gateway, &node_listeners);
        let parent = Parent {
            owner: owner.clone(),
            metadata: &gateway.metadata,
            gateway,
            client_certificate,
            is_at_nodes: placement.is_at_nodes,
        };
        let refusal = refusal(objects, gateway);
        let conditions = &mut statuses.summaries.entry(owner).or_default().conditions;
        if let Some(refusal) = &refusal {
            conditions.extend([
                refusal.clone(),
                Condition::no("Programmed", "Invalid", "the Gateway is not accepted"),
            ]);
        } else {
            if !placement.is_at_nodes {
                plan.apart.insert(parent.owner.key.clone(), Plan::default());
            }
            statuses.placements.insert(parent.owner.key.clone(), placement);
            let open = parent.open(plan, objects, &gateway.spec.listeners, &mut node_listeners, lookup);
            conditions.extend(of_gateway(gateway, &open, certificate.and_then(Result::err)));
            all.extend(open);
        }
        parents.push((parent, refusal.is_none()));
    }
    let mut sets: Vec<&ListenerSet> = objects.listener_sets.iter().map(|set| &**set).collect();
    sets.sort_by_key(|set| precedence_key(&set.metadata));
    for set in sets {
        let named = gateway_of(set);
        let Some((gateway, is_accepted)) =
            parents.iter().find(|(parent, _)| Some(&parent.owner.key) == named.as_ref())
        else {
            continue;
        };
        let owner = Owner { kind: "ListenerSet", key: key(&set.metadata) };
        let allowed = &gateway.gateway.spec.allowed_listeners.namespaces;
        let conditions = if !is_accepted {
            rejection_conditions("ParentNotAccepted", "the parent Gateway is not accepted")
        } else if !objects.allows_attachment(allowed, "None", &gateway.owner.key.0, &owner.key.0) {
            rejection_conditions(
                "NotAllowed",
                "the parent Gateway's allowedListeners does not allow this ListenerSet",
            )
        } else {
            let open = Parent { owner: owner.clone(), metadata: &set.metadata, ..gateway.clone() }.open(
                plan,
                objects,
                &set.spec.listeners,
                &mut node_listeners,
                lookup,
            );
            let conditions = of_set(&open);
            all.extend(open);
            conditions
        };
        statuses.summaries.entry(gateway.owner.clone()).or_default().attached_sets +=
            usize::from(conditions[0].holds);
        statuses.summaries.entry(owner).or_default().conditions = conditions.into();
    }
    all
}

/// Returns the key of a ListenerSet's parent Gateway.
pub(super) fn gateway_of(set: &ListenerSet) -> Option<Key> {
    let parent = &set.spec.parent_ref;
    let namespace = parent.namespace.as_ref().or(set.metadata.namespace.as_ref())?;
    let is_gateway = parent.group.as_deref().unwrap_or(GROUP) == GROUP
        && parent.kind.as_deref().unwrap_or("Gateway") == "Gateway";
    is_gateway.then(|| (namespace.clone(), parent.name.clone()))
}

/// Returns the condition that rejects the whole Gateway, if any.
fn refusal(objects: &Objects, gateway: &Gateway) -> Option<Condition> {
    let mut classes = objects.classes.iter();
    let class =
        classes.find(|class| class.metadata.name.as_ref() == Some(&gateway.spec.gateway_class_name))?;
    if !class.accepted().holds || !gateway.spec.infrastructure["parametersRef"].is_null() {
        return Some(Condition::no(
            "Accepted",
            "InvalidParameters",
            "parametersRef is not supported on the Gateway or its class",
        ));
    }
    (!gateway.requests_only_ip_addresses())
        .then(|| Condition::no("Accepted", "UnsupportedAddress", "addresses must be of type IPAddress"))
}

fn of_gateway(
    gateway: &Gateway,
    open: &[ManagedListener<'_>],
    certificate_fault: Option<Condition>,
) -> Vec<Condition> {
    let count = |kind: &str| open.iter().filter(|one| one.status.holds(kind)).count();
    let references = match (certificate_fault, count("ResolvedRefs") == open.len()) {
        (Some(fault), _) => fault,
        (None, true) => Condition::yes("ResolvedRefs"),
        (None, false) => Condition::unresolved("ListenersNotResolved", SEE_LISTENERS),
    };
    let programmed = match count("Programmed") {
        0 => Condition::no("Programmed", "Invalid", "no listener can be served"),
        _ => Condition::yes("Programmed"),
    };
    let mut conditions = vec![accepted(count("Accepted"), open.len()), programmed, references];
    let frontend = &gateway.spec.tls["frontend"];
    let by_port = frontend["perPort"].as_array().into_iter().flatten().map(|one| &one["tls"]);
    if by_port.chain([&frontend["default"]]).any(|tls| tls["validation"]["mode"] == "AllowInsecureFallback") {
        let why = "clients without a valid certificate are allowed";
        conditions.push(Condition::because("InsecureFrontendValidationMode", "ConfigurationChanged", why));
    }
    conditions
}

fn of_set(open: &[ManagedListener<'_>]) -> [Condition; 2] {
    match open.iter().filter(|one| one.status.holds("Programmed")).count() {
        0 => rejection_conditions("ListenersNotValid", SEE_LISTENERS),
        served => [accepted(served, open.len()), Condition::yes("Programmed")],
    }
}

/// Builds the `Accepted` condition. One valid listener is enough to make it true.
fn accepted(valid: usize, all: usize) -> Condition {
    match valid == all {
        true => Condition::yes("Accepted"),
        false => {
            Condition { holds: valid > 0, ..Condition::no("Accepted", "ListenersNotValid", SEE_LISTENERS) }
        }
    }
}

fn rejection_conditions(reason: &'static str, why: &str) -> [Condition; 2] {
    ["Accepted", "Programmed"].map(|kind| Condition::no(kind, reason, why))
}
