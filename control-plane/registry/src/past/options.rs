//! History retention options.

use std::{collections::BTreeMap, time::Duration};

use api::{GroupResource, Invalid};
use store_client::past::{Retention, Rule};

use super::layout::OBJECTS;
use crate::{catalog, storage::purge_marks::PURGED};

const HOUR: Duration = Duration::from_secs(3600);

/// The retention of keys that no option covers. The shortest retention limits how far back the whole store
/// can be restored.
const SHORT: Duration = Duration::from_secs(4 * 3600);

/// High-churn, machine-written resources that users do not restore.
const NOISE: [&str; 6] = [
    "endpoints",
    "endpointslices.discovery.k8s.io",
    "events",
    "ipaddresses.networking.k8s.io",
    "leases.coordination.k8s.io",
    "nodeports.ranges",
];

/// History options. They must be identical on every server of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Whether writes record their author and history can be read; default true.
    pub enabled: bool,
    /// The retention of resources not listed in `resources`; default three days, which covers a weekend.
    pub retention: Duration,
    /// Retention by resource, such as `pods` or `deployments.apps`; default four hours for pods. With zero, a
    /// resource has no change log and is readable only within the store's compaction window. Unless listed
    /// here, Leases, Events, endpoints and IP addresses are retained for four hours and have no change log.
    pub resources: BTreeMap<String, Duration>,
    /// Maximum bytes of old values outside the store's compaction window; default 512 MiB. When exceeded, the
    /// namespace using the most space loses its oldest values.
    pub bytes_max: u64,
}

impl Default for Options {
    fn default() -> Self {
        let resources = BTreeMap::from([("pods".to_owned(), SHORT)]);
        Self { enabled: true, retention: 72 * HOUR, resources, bytes_max: 512 << 20 }
    }
}

impl Options {
    /// Applies a retention rule: `7d` sets the default, and `pods=1h` overrides it for one resource.
    pub fn set_retention(&mut self, rule: &str) -> Result<(), Invalid> {
        let (resource, text) = rule.split_once('=').unwrap_or(("", rule));
        let retention = go_duration::parse_with_days(text)
            .map_err(|_| Invalid(format!("{text:?} is not a duration such as 4h or 7d")))?;
        match resource {
            "" if retention.is_zero() => return Err("the default retention cannot be zero".into()),
            "" => self.retention = retention,
            name => {
                let resource = stored_resource(name).ok_or_else(|| {
                    Invalid(format!(
                        "{name:?} is not a resource such as pods or certificates.cert-manager.io"
                    ))
                })?;
                self.resources.insert(resource.to_string(), retention);
            }
        }
        Ok(())
    }

    /// Returns the retention rules to configure on the registry's underlying store.
    pub fn store_retention(&self) -> Retention {
        if !self.enabled {
            // This rule retains no additional history, but is needed for the size limit to apply.
            let rules = vec![Rule { prefix: String::new(), seconds: 0 }];
            return Retention::default().configure(|it| {
                it.rules = rules;
                it.bytes_max = self.bytes_max;
            });
        }
        let mut times = BTreeMap::from([(String::new(), SHORT), (OBJECTS.to_owned(), self.retention)]);
        let named = self.resources.iter().map(|(name, time)| (name.as_str(), *time));
        for (name, time) in NOISE.into_iter().map(|name| (name, SHORT)).chain(named) {
            let (plural, group) = name.split_once('.').unwrap_or((name, ""));
            times.insert(catalog::prefix(group, plural), time);
        }
        let rules =
            times.into_iter().map(|(prefix, time)| Rule { prefix, seconds: time.as_secs() }).collect();
        // The key prefix up to the fourth slash identifies the resource. The namespace, if any, extends to
        // the fifth slash.
        Retention::default().configure(|it| {
            it.rules = rules;
            it.bytes_max = self.bytes_max;
            it.group_depth = 4;
            it.has_tenants = true;
            it.purge_prefix = Some(PURGED.to_owned());
        })
    }

    /// Whether change log queries include this resource.
    pub(super) fn lists_changes(&self, resource: &GroupResource) -> bool {
        let name = resource.to_string();
        self.resources.get(&name).map_or_else(|| !NOISE.contains(&name.as_str()), |time| !time.is_zero())
    }
}

/// Resolves the resource in a rule. Returns `None` if no such resource can exist.
fn stored_resource(name: &str) -> Option<GroupResource> {
    let (plural, group) = name.split_once('.').map_or((name, None), |(plural, group)| (plural, Some(group)));
    // A CRD may be installed later, but its group must contain a dot.
    let custom = group.filter(|group| group.contains('.') && api::names::is_dns_subdomain(name));
    let group: &str = catalog::storage_group(plural, group).or(custom)?;
    Some(GroupResource { group: group.into(), resource: plural.into() })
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
        for wrong in ["0", "pods", "pods=-1h", "Pods=1h", "pods=1 day", "secret=0", "deployment.apps=1h"] {
            assert!(options.set_retention(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_rule_applies_to_the_keys_of_every_built_in_resource_with_or_without_its_group() {
        for row in catalog::Catalog::builtin().rows() {
            let Some(location) = &row.location else { continue };
            for name in [row.plural.clone(), row.group_resource().to_string()] {
                let mut options = Options::default();
                options.set_retention(&format!("{name}=7s")).unwrap();
                let rule = options.store_retention().rules.into_iter().find(|rule| rule.seconds == 7);
                assert_eq!(rule.unwrap().prefix, location.prefix, "{name}");
            }
        }
    }
}
