//! Host aliases: `server-alias` and `from-to-www-redirect`.
//!
//! Each alias is added as a host entry of its Ingress, so that it is claimed like any other host. The alias
//! then inherits the rules of all Ingresses for its primary host. Inheriting from only one Ingress would
//! bypass the access controls of the others.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use super::{
    NOT_SERVED,
    site::{Entry, Site, UNPROTECTED},
};
use crate::{
    backends::Shares,
    behavior::{Behavior, Redirect, RedirectTarget},
    limits,
    path::ACME_CHALLENGES,
    quota::Copies,
    table::{Path, Rule},
};

/// The relation of an alias to its primary host.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Alias {
    /// The alias serves the same rules as this host.
    Of(String),
    /// The alias redirects to this host.
    RedirectTo(String),
}

/// Adds an entry for each alias of an Ingress.
pub(super) fn add(site: &mut Site) {
    // Rollout tools copy the annotations of the primary Ingress to its canary.
    if site.settings.canary.is_some() {
        return;
    }
    let mut seen = HashSet::new();
    let hosts = site.entries.iter().map(|entry| entry.host.clone());
    let hosts: Vec<String> = hosts.filter(|host| !host.is_empty() && seen.insert(host.clone())).collect();
    let entry = |main: &String, alias: fn(String) -> Alias| {
        let to = RedirectTarget::Parts { scheme: None, host: Some(main.clone()), port: None, path: None };
        let behavior = Behavior { redirect: Some(Redirect { code: 308, to }), ..Behavior::default() };
        let rule = Rule::new(&site.owner, Path::prefix("/"), Shares::default(), &Arc::new(behavior));
        Entry { host: String::new(), path: None, rule, alias: Some(alias(main.clone())) }
    };
    if let Some(first) = hosts.first() {
        let shared = entry(first, Alias::Of);
        let named = |name: &String| Entry { host: name.clone(), ..shared.clone() };
        site.entries.extend(site.settings.aliases.iter().map(named));
    }
    for host in hosts.iter().filter(|host| site.settings.redirects_www && !host.starts_with('*')) {
        let other = host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned);
        site.entries.push(Entry { host: other, ..entry(host, Alias::RedirectTo) });
    }
}

/// Copies each host's rules to its successfully claimed aliases. An alias that has its own rules keeps them
/// instead.
pub(super) fn resolve(sites: &mut [Site], copies: &mut Copies) {
    let (mut taken, mut by_host) = (HashSet::new(), HashMap::<String, Vec<String>>::new());
    let mut rule_counts = HashMap::<String, usize>::new();
    for entry in sites.iter().flat_map(|site| &site.entries).filter(|entry| entry.alias.is_none()) {
        *rule_counts.entry(entry.host.clone()).or_default() += entry.cost();
        // An ACME challenge path does not count as a rule of the alias. Otherwise the Ingress that
        // cert-manager adds for a challenge would disable the alias.
        if !entry.path.as_ref().is_some_and(|path| path.starts_with(ACME_CHALLENGES)) {
            taken.insert(entry.host.clone());
        }
    }
    for site in sites.iter_mut() {
        let (names, own): (Vec<_>, Vec<_>) =
            std::mem::take(&mut site.entries).into_iter().partition(|entry| entry.alias.is_some());
        let hosts: HashSet<String> = own.iter().map(|entry| entry.host.clone()).collect();
        site.entries = own;
        for entry in names {
            let Some(alias @ (Alias::Of(main) | Alias::RedirectTo(main))) = &entry.alias else { continue };
            if !hosts.contains(main) || !taken.insert(entry.host.clone()) {
                continue;
            }
            let aliases = by_host.entry(main.clone()).or_default();
            let aliases_max = limits::RULES_MAX / rule_counts[main];
            match alias {
                Alias::RedirectTo(_) => site.entries.push(entry),
                Alias::Of(_) if aliases.len() >= aliases_max => {
                    site.fault(NOT_SERVED, format!("host {main:?} has more than {aliases_max} aliases"));
                }
                Alias::Of(_) if copies.spend(&site.owner.key.0, rule_counts[main]) => {
                    aliases.push(entry.host)
                }
                Alias::Of(_) => {
                    site.fault(
                        NOT_SERVED,
                        format!("alias {:?}: the namespace has too many rules", entry.host),
                    );
                }
            }
        }
    }
    for site in sites {
        let of = |entry: &Entry| -> Vec<Entry> {
            by_host.get(&entry.host).into_iter().flatten().map(|name| renamed(entry, name)).collect()
        };
        let copies: Vec<Entry> = site.entries.iter().flat_map(of).collect();
        site.entries.extend(copies);
    }
}

fn renamed(entry: &Entry, name: &str) -> Entry {
    let mut copy = Entry { host: name.to_owned(), ..entry.clone() };
    let server = entry.rule.behavior.access.external.as_ref();
    // If `auth-url` uses `$host` and the alias is a wildcard, a client could choose its own authentication
    // server.
    if name.starts_with('*') && server.is_some_and(|server| server.host == "$host") {
        copy.rule.behavior = Arc::new(Behavior { refusal: Some(UNPROTECTED), ..Behavior::default() });
    }
    copy
}

/// Parses `server-alias`. Unlike nginx, rejects regular expressions, because a namespace cannot claim
/// ownership of the hosts that they match.
pub(super) fn parse(value: &str) -> Option<Vec<String>> {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let is_host =
        |name: &str| name.len() <= 253 && name.strip_prefix("*.").unwrap_or(name).split('.').all(is_label);
    let names = value.split([',', ' ', '\n']).filter(|name| !name.is_empty());
    names.map(|name| is_host(name).then(|| name.to_ascii_lowercase())).collect()
}
