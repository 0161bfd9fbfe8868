//! Route attachment.
//!
//! Which listeners a route may use, and for which hosts.

use super::{
    Condition, Objects, Route,
    kinds::{GROUP, ParentRef},
    listeners::{ManagedListener, covers, hosts_key},
};
use crate::key;

/// Resolves a parent reference to indexes into `open`, or to a condition if no listener accepts the route.
/// Returns `None` if the parent is not a Gateway or ListenerSet of this controller.
pub(super) fn attach(
    open: &[ManagedListener<'_>],
    objects: &Objects,
    route: Route<'_>,
    parent: &ParentRef,
) -> Option<Result<Vec<usize>, Condition>> {
    let (own, _) = key(route.metadata);
    let kind = parent.kind.as_deref().unwrap_or("Gateway");
    let target = (parent.namespace.clone().unwrap_or_else(|| own.clone()), parent.name.clone());
    let mut found: Vec<usize> = (0..open.len())
        .filter(|at| open[*at].parent.kind == kind && open[*at].parent.key == target)
        .collect();
    if found.is_empty() || parent.group.as_deref().unwrap_or(GROUP) != GROUP {
        return None;
    }
    let is_named = |one: &ManagedListener<'_>| {
        parent.section_name.as_ref().is_none_or(|name| *name == one.listener.name)
            && parent.port.is_none_or(|port| port == one.listener.port)
    };
    let allows_attachment = |one: &ManagedListener<'_>| {
        one.status.kinds.contains(&route.kind)
            && objects.allows_attachment(
                &one.listener.allowed_routes.namespaces,
                "Same",
                &one.parent.key.0,
                &own,
            )
    };
    let has_host = |one: &ManagedListener<'_>| {
        !common_hosts(one.listener.hostname.as_deref(), &route.spec.hostnames).is_empty()
    };
    let mut keep = |test: &dyn Fn(&ManagedListener<'_>) -> bool, reason, why: &str| {
        found.retain(|at| test(&open[*at]));
        if found.is_empty() {
            Err(Condition::no("Accepted", reason, format!("the {kind} has {why}")))
        } else {
            Ok(())
        }
    };
    let kept = keep(&is_named, "NoMatchingParent", "no such listener")
        .and_then(|()| {
            keep(
                &allows_attachment,
                "NotAllowedByListeners",
                "no listener that allows this route kind from this namespace",
            )
        })
        .and_then(|()| keep(&has_host, "NoMatchingListenerHostname", "no listener for these hosts"));
    Some(kept.map(|()| found))
}

/// Returns the intersection of a listener's and a route's hostnames as routing table keys. An empty string
/// matches all hosts.
pub(super) fn common_hosts(listener: Option<&str>, route: &[String]) -> Vec<String> {
    let listener = listener.unwrap_or_default();
    if route.is_empty() {
        return vec![hosts_key(listener)];
    }
    let common = |host: &String| -> Option<String> {
        if covers(listener, host) {
            Some(hosts_key(host))
        } else if covers(host, listener) {
            Some(hosts_key(listener))
        } else {
            None
        }
    };
    route.iter().filter_map(common).collect()
}
