//! For how long which resource is kept.

use std::{collections::BTreeMap, time::Duration};

use api::{GroupResource, Invalid};
use store_client::past::{Retention, Rule};

use super::layout::OBJECTS;
use crate::{catalog, storage::purge_marks::PURGED};

const HOUR: Duration = Duration::from_secs(3600);

/// For how long everything is kept that no option names. A restore of the whole store to a time reaches as far as its shortest retention.
const SHORT: Duration = Duration::from_secs(4 * 3600);

/// Resources that machines rewrite all the time, and that nobody brings back.
const NOISE: [&str; 6] = [
    "endpoints",
    "endpointslices.discovery.k8s.io",
    "events",
    "ipaddresses.networking.k8s.io",
    "leases.coordination.k8s.io",
    "nodeports.ranges",
];

/// Options of history. Every server of a cluster must be given the same.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Whether writes record their author, and the past can be read; default true.
    pub enabled: bool,
    /// For how long resources are kept that `resources` does not name; default three days, which covers a weekend.
    pub retention: Duration,
    /// The same by resource, such as `pods` or `deployments.apps`; by default four hours for pods. With zero it has no list of changes,
    /// and can be read only within the store's window. Leases, Events, endpoints and IP addresses that are not named here are kept for
    /// four hours, and have no such list.
    pub resources: BTreeMap<String, Duration>,
    /// Bytes of old values beyond the store's window; default 512 MiB. Beyond that the namespace that uses the most loses its oldest.
    pub bytes_max: u64,
}

impl Default for Options {
    fn default() -> Self {
        let resources = BTreeMap::from([("pods".to_owned(), SHORT)]);
        Self { enabled: true, retention: 72 * HOUR, resources, bytes_max: 512 << 20 }
    }
}

impl Options {
    /// Applies a rule: `7d` sets the default retention, and `pods=1h` that of one resource.
    pub fn set_retention(&mut self, rule: &str) -> Result<(), Invalid> {
        let (resource, text) = rule.split_once('=').unwrap_or(("", rule));
        let retention = parse_duration(text)
            .ok_or_else(|| Invalid(format!("{text:?} is not a duration such as 4h or 7d")))?;
        match resource {
            "" if retention.is_zero() => return Err("the default retention cannot be zero".into()),
            "" => self.retention = retention,
            name if api::names::is_dns_subdomain(name) => {
                self.resources.insert(name.to_owned(), retention);
            }
            name => {
                return Err(Invalid(format!("{name:?} is not a resource such as pods or deployments.apps")));
            }
        }
        Ok(())
    }

    /// What the store has to keep for these options. Give it to the store below the registry.
    pub fn store_retention(&self) -> Retention {
        if !self.enabled {
            // This rule keeps nothing beyond the window, but makes the budget apply.
            let rules = vec![Rule { prefix: String::new(), seconds: 0 }];
            return Retention { rules, bytes_max: self.bytes_max, ..Retention::default() };
        }
        let mut times = BTreeMap::from([(String::new(), SHORT), (OBJECTS.to_owned(), self.retention)]);
        let named = self.resources.iter().map(|(name, time)| (name.as_str(), *time));
        for (name, time) in NOISE.into_iter().map(|name| (name, SHORT)).chain(named) {
            let (plural, group) = name.split_once('.').unwrap_or((name, ""));
            times.insert(catalog::prefix(group, plural), time);
        }
        let rules =
            times.into_iter().map(|(prefix, time)| Rule { prefix, seconds: time.as_secs() }).collect();
        // A key up to its fourth slash is a resource. If a fifth follows, it ends the namespace.
        Retention {
            rules,
            bytes_max: self.bytes_max,
            group_depth: 4,
            has_tenants: true,
            purge_prefix: Some(PURGED.to_owned()),
        }
    }

    /// Whether the changes of a resource are listed.
    pub(super) fn lists_changes(&self, resource: &GroupResource) -> bool {
        let name = resource.to_string();
        self.resources.get(&name).map_or_else(|| !NOISE.contains(&name.as_str()), |time| !time.is_zero())
    }
}

/// Reads a duration as Go writes it, or whole days such as `3d`.
pub fn parse_duration(text: &str) -> Option<Duration> {
    match text.strip_suffix('d') {
        Some(days) => (24 * HOUR).checked_mul(u32::from(days.parse::<u16>().ok()?)),
        None => go_duration::parse(text).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_sets_the_default_or_one_resource() {
        let mut options = Options::default();
        for rule in ["7d", "events=1h", "secrets=0", "boats.example.com=2h"] {
            options.set_retention(rule).unwrap();
        }
        let rules = options.store_retention().rules;
        for (group, plural, hours, is_listed) in [
            ("", "configmaps", 168, true),
            ("", "events", 1, true),
            ("", "pods", 4, true),
            ("", "podtemplates", 168, true),
            ("", "secrets", 0, false),
            ("coordination.k8s.io", "leases", 4, false),
            ("example.com", "boats", 2, true),
        ] {
            let key = format!("{}d/a", catalog::prefix(group, plural));
            let rule = rules
                .iter()
                .filter(|rule| key.starts_with(&rule.prefix))
                .max_by_key(|rule| rule.prefix.len());
            let resource = GroupResource { group: group.into(), resource: plural.into() };
            assert_eq!(
                (rule.unwrap().seconds / 3600, options.lists_changes(&resource)),
                (hours, is_listed),
                "{key}"
            );
        }
        for wrong in ["0", "pods", "pods=-1h", "Pods=1h", "pods=1 day"] {
            assert!(options.set_retention(wrong).is_err(), "{wrong}");
        }
    }
}
