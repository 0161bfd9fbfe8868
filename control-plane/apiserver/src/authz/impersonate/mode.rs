//! The modes of impersonation: when each applies, which permissions it needs, and which user it yields.

use std::collections::BTreeMap;

use api::{identity, names};
use registry::{Caller, past};

use crate::{
    authn::{Identity, MASTERS, UNAUTHENTICATED},
    limits,
    request::Attributes,
};

const GROUP: &str = "authentication.k8s.io";
/// The `extra` key for the node of a token's pod.
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";
/// The only `extra` key that authorizers see in [`Mode::AssociatedNode`].
const ASSOCIATED_KEYS: &str = "authentication.kubernetes.io/associated-node-keys";

/// A set of permissions that allows an impersonation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// A service account acts as the node that runs its pod.
    AssociatedNode,
    /// The sender acts as any node.
    ArbitraryNode,
    /// The sender acts as a service account.
    ServiceAccount,
    /// The sender acts as a user that is neither a node nor a service account.
    UserInfo,
    /// The `impersonate` verb, which allows every action of the impersonated user.
    Legacy,
}

/// One condition of a mode.
#[derive(Debug)]
pub(super) enum Requirement {
    /// The sender needs this permission.
    One(Attributes),
    /// The sender needs either the wildcard permission or all the others.
    WildcardOrAll(Attributes, Vec<Attributes>),
    /// No permission is sufficient, for this reason.
    Never(Attributes, String),
}

impl Mode {
    /// All modes, in the order in which they are tried.
    pub(super) const ALL: [Self; 5] =
        [Self::AssociatedNode, Self::ArbitraryNode, Self::ServiceAccount, Self::UserInfo, Self::Legacy];

    /// Returns the name in verbs and metrics.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::AssociatedNode => "associated-node",
            Self::ArbitraryNode => "arbitrary-node",
            Self::ServiceAccount => "serviceaccount",
            Self::UserInfo => "user-info",
            Self::Legacy => "legacy",
        }
    }

    /// Returns the verb of a constrained mode, such as `impersonate:user-info`.
    pub fn constraint(self) -> Option<String> {
        (self != Self::Legacy).then(|| format!("impersonate:{}", self.name()))
    }

    /// Whether this mode can let `sender` act as `wanted`.
    pub(super) fn applies(self, sender: &Caller, wanted: &Caller) -> bool {
        let is_name_only = wanted.uid.is_empty() && wanted.groups.is_empty() && wanted.extra.is_empty();
        let (node, account) = (node_of(wanted), identity::service_account_of(&wanted.user));
        match self {
            Self::AssociatedNode => {
                let own = sender.extra.get(NODE_NAME).map(Vec::as_slice);
                is_name_only
                    && identity::service_account_of(&sender.user).is_some()
                    && matches!(own, Some([own]) if node == Some(own.as_str()))
            }
            Self::ArbitraryNode => is_name_only && node.is_some(),
            Self::ServiceAccount => is_name_only && account.is_some(),
            Self::UserInfo => node.is_none() && account.is_none(),
            Self::Legacy => true,
        }
    }

    /// Returns the sender as the authorizers see it. The decision for an associated node must be the same for
    /// all pods of a service account, so their attributes are hidden.
    pub(super) fn subject(self, sender: &Identity) -> Identity {
        let mut subject = sender.clone();
        if self == Self::AssociatedNode {
            let keys = sender.caller.extra.keys().cloned().collect();
            subject.caller.extra = BTreeMap::from([(ASSOCIATED_KEYS.to_owned(), keys)]);
        }
        subject
    }

    /// Returns the impersonated user, with its implied groups.
    pub(super) fn user(self, sender: &Caller, wanted: &Caller) -> Identity {
        let mut user = Identity { caller: Caller { impersonator: sender.user.clone(), ..wanted.clone() } };
        if matches!(self, Self::AssociatedNode | Self::ArbitraryNode) {
            user.caller.groups = vec![identity::NODES.to_owned()];
        } else if let Some((namespace, _)) = identity::service_account_of(&wanted.user)
            && wanted.groups.is_empty()
        {
            user.caller.groups = identity::service_account_groups(namespace);
        }
        if user.is_anonymous() && !user.is_in(UNAUTHENTICATED) {
            user.caller.groups.push(UNAUTHENTICATED.into());
        }
        user.authenticated()
    }

    /// Returns the conditions for acting as `wanted`, in upstream's order. Without an `action`, they cover
    /// only the identity.
    pub(super) fn requirements(self, wanted: &Caller, action: Option<&Attributes>) -> Vec<Requirement> {
        let mut all = Vec::new();
        if let Some(what) = action.filter(|_| self != Self::Legacy) {
            let on = |verb: &str| {
                Requirement::One(Attributes {
                    verb: format!("impersonate-on:{}:{verb}", self.name()),
                    ..what.clone()
                })
            };
            all.push(on(&what.verb));
            all.extend(what.reads_history().then(|| on(past::VERB)));
        }
        all.push(Requirement::One(self.user_permission(wanted)));
        if !wanted.uid.is_empty() {
            all.push(Requirement::One(self.permission("uids", &wanted.uid)));
        }
        all.extend(self.group_requirements(&wanted.groups));
        all.extend(self.extra_requirements(&wanted.extra));
        all
    }

    fn user_permission(self, wanted: &Caller) -> Attributes {
        match (self, node_of(wanted), identity::service_account_of(&wanted.user)) {
            (Self::AssociatedNode, ..) => self.permission("nodes", "*"),
            (Self::ArbitraryNode, Some(node), _) => self.permission("nodes", node),
            (.., Some((namespace, name))) => {
                Attributes { namespace: namespace.into(), ..self.permission("serviceaccounts", name) }
            }
            (.., None) => self.permission("users", &wanted.user),
        }
    }

    fn group_requirements(self, groups: &[String]) -> Vec<Requirement> {
        let permission = |name: &str| self.permission("groups", name);
        for (group, name) in [("", "empty string"), (MASTERS, MASTERS)] {
            if self != Self::Legacy && groups.iter().any(|wanted| wanted == group) {
                let why = format!("impersonating the {name} group is not allowed");
                return vec![Requirement::Never(permission(group), why)];
            }
        }
        self.all_of(groups.iter().map(|group| permission(group)).collect(), permission("*"))
    }

    fn extra_requirements(self, extra: &BTreeMap<String, Vec<String>>) -> Vec<Requirement> {
        let permission = |key: &str, value: &str| Attributes {
            subresource: key.into(),
            ..self.permission("userextras", value)
        };
        if self != Self::Legacy
            && let Some(why) = extra.iter().find_map(|(key, values)| extra_fault(key, values))
        {
            return vec![Requirement::Never(permission("", ""), why)];
        }
        let pairs = extra.iter().flat_map(|(key, values)| values.iter().map(move |value| (key, value)));
        self.all_of(pairs.map(|(key, value)| permission(key, value)).collect(), permission("*", "*"))
    }

    fn all_of(self, permissions: Vec<Attributes>, wildcard: Attributes) -> Vec<Requirement> {
        if self != Self::Legacy && permissions.len() >= limits::IMPERSONATION_WILDCARD_VALUES_MIN {
            return vec![Requirement::WildcardOrAll(wildcard, permissions)];
        }
        permissions.into_iter().map(Requirement::One).collect()
    }

    fn permission(self, resource: &str, name: &str) -> Attributes {
        let is_core = self == Self::Legacy && !matches!(resource, "uids" | "userextras");
        Attributes {
            verb: self.constraint().unwrap_or_else(|| "impersonate".into()),
            group: if is_core { String::new() } else { GROUP.into() },
            version: "v1".into(),
            resource: resource.into(),
            name: name.into(),
            ..Attributes::default()
        }
    }
}

fn node_of(wanted: &Caller) -> Option<&str> {
    identity::node_in(&wanted.user).filter(|name| names::is_dns_subdomain(name))
}

/// Returns the reason why a constrained mode refuses an `extra` attribute.
fn extra_fault(key: &str, values: &[String]) -> Option<String> {
    let is_path_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&byte);
    let (domain, path) = key.split_once('/').unwrap_or_default();
    let (what, detail) = if key.is_empty() {
        ("the empty string key", String::new())
    } else if !names::is_dns_subdomain(domain) || path.is_empty() || !path.bytes().all(is_path_byte) {
        let rule = "must be a domain-prefixed path (such as \"acme.io/foo\")";
        ("an invalid key", format!(": extra.key: Invalid value: {key:?}: {rule}"))
    } else if key != key.to_lowercase() {
        ("a non-lowercase key", format!(": {key:?}"))
    } else if values.iter().any(String::is_empty) {
        ("the empty string value", String::new())
    } else {
        return None;
    };
    Some(format!("impersonating {what} in extra is not allowed{detail}"))
}

#[cfg(test)]
mod tests {
    use super::{Mode::*, *};

    const ACCOUNT: &str = "system:serviceaccount:a:b";
    const NODE: &str = "system:node:n1";

    fn with_extra(user: &str, key: &str, values: &[&str]) -> Caller {
        let values = values.iter().map(|value| (*value).to_owned()).collect();
        Caller { extra: BTreeMap::from([(key.to_owned(), values)]), ..Caller::new(user, &[]) }
    }

    #[test]
    fn a_mode_applies_only_to_its_kind_of_user() {
        let (named, pod) = (|user| Caller::new(user, &[]), with_extra(ACCOUNT, NODE_NAME, &["n1"]));
        for (sender, wanted, expected) in [
            (pod.clone(), named(NODE), &[AssociatedNode, ArbitraryNode, Legacy][..]),
            (pod.clone(), named("system:node:n2"), &[ArbitraryNode, Legacy]),
            (with_extra("ann", NODE_NAME, &["n1"]), named(NODE), &[ArbitraryNode, Legacy]),
            (with_extra(ACCOUNT, NODE_NAME, &["n1", "n2"]), named(NODE), &[ArbitraryNode, Legacy]),
            (pod.clone(), Caller::new(NODE, &["g"]), &[Legacy]),
            (pod.clone(), named(ACCOUNT), &[ServiceAccount, Legacy]),
            (pod.clone(), Caller { uid: "1".into(), ..named(ACCOUNT) }, &[Legacy]),
            (pod.clone(), named("system:serviceaccount:a:b:c"), &[UserInfo, Legacy]),
            (pod.clone(), named("system:node:N"), &[UserInfo, Legacy]),
        ] {
            let modes = Vec::from_iter(Mode::ALL.into_iter().filter(|mode| mode.applies(&sender, &wanted)));
            assert_eq!(modes, expected, "{sender:?} as {wanted:?}");
        }
    }

    #[test]
    fn each_mode_has_its_permissions() {
        let show = |of: &Attributes| {
            format!("{} {}|{}|{}|{}", of.verb, of.group, of.qualified_resource(), of.namespace, of.name)
        };
        let named = |user| Caller::new(user, &[]);
        for (mode, wanted, last) in [
            (AssociatedNode, named(NODE), "impersonate:associated-node authentication.k8s.io|nodes||*"),
            (ArbitraryNode, named(NODE), "impersonate:arbitrary-node authentication.k8s.io|nodes||n1"),
            (
                ServiceAccount,
                named(ACCOUNT),
                "impersonate:serviceaccount authentication.k8s.io|serviceaccounts|a|b",
            ),
            (Legacy, named(NODE), "impersonate |users||system:node:n1"),
            (Legacy, named(ACCOUNT), "impersonate |serviceaccounts|a|b"),
            (Legacy, named("system:serviceaccount:a:b:c"), "impersonate |users||system:serviceaccount:a:b:c"),
            (Legacy, Caller::new("u", &["a", "b", "c", MASTERS]), "impersonate |groups||system:masters"),
            (Legacy, with_extra("u", "k", &["v"]), "impersonate authentication.k8s.io|userextras/k||v"),
            (
                UserInfo,
                Caller { uid: "1".into(), ..named("u") },
                "impersonate:user-info authentication.k8s.io|uids||1",
            ),
            (
                UserInfo,
                Caller::new("u", &["a", "b", "c"]),
                "impersonate:user-info authentication.k8s.io|groups||c",
            ),
            (UserInfo, Caller::new("u", &["a", "b", "c", "d"]), "* or 4"),
            (UserInfo, Caller::new("u", &["a", MASTERS]), "impersonating the system:masters group"),
            (UserInfo, Caller::new("u", &[""]), "impersonating the empty string group"),
            (UserInfo, with_extra("u", "k", &["v"]), "impersonating an invalid key"),
            (UserInfo, with_extra("u", "a.io/K", &["v"]), "impersonating a non-lowercase key"),
            (UserInfo, with_extra("u", "a.io/k", &[""]), "impersonating the empty string value"),
        ] {
            let found = match mode.requirements(&wanted, None).pop().unwrap() {
                Requirement::One(what) => show(&what),
                Requirement::WildcardOrAll(wildcard, all) => format!("{} or {}", wildcard.name, all.len()),
                Requirement::Never(_, why) => why,
            };
            assert!(found.starts_with(last), "{found}");
        }
    }

    #[test]
    fn a_user_has_its_implied_groups() {
        for (mode, wanted, groups) in [
            (ArbitraryNode, Caller::new(NODE, &[]), "system:nodes,system:authenticated"),
            (Legacy, Caller::new(NODE, &[]), "system:authenticated"),
            (Legacy, Caller::new(ACCOUNT, &["g"]), "g,system:authenticated"),
            (UserInfo, Caller::new("lea", &[UNAUTHENTICATED]), UNAUTHENTICATED),
            (UserInfo, Caller::new("system:anonymous", &[]), UNAUTHENTICATED),
        ] {
            assert_eq!(mode.user(&Caller::default(), &wanted).caller.groups.join(","), groups);
        }
    }
}
