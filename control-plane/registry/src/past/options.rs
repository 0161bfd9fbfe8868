//! For how long which resource is kept.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::limits;

const HOUR: Duration = Duration::from_secs(3600);

/// Resources that machines rewrite all the time, and that nobody brings back.
const NOT_ARCHIVED: [&str; 6] = [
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
    /// For how long resources are archived that `resources` does not name; default three days, which covers a weekend.
    pub retention: Duration,
    /// The same by resource, such as `pods` or `deployments.apps`. With zero it is not archived, and can be read for as long as the store
    /// keeps revisions. By default four hours for pods, and zero for Leases, Events, endpoints and IP addresses.
    pub resources: BTreeMap<String, Duration>,
    /// Bytes of changes in the archive, of which one resource may take half; default 512 MiB. Beyond that the oldest go.
    /// It is less on a disk that has little space left.
    pub bytes_max: u64,
}

impl Default for Options {
    fn default() -> Self {
        let resources =
            NOT_ARCHIVED.into_iter().map(|name| (name, Duration::ZERO)).chain([("pods", 4 * HOUR)]);
        Self {
            enabled: true,
            retention: 72 * HOUR,
            resources: resources.map(|(name, retention)| (name.to_owned(), retention)).collect(),
            bytes_max: 512 << 20,
        }
    }
}

impl Options {
    /// Applies a rule: `7d` sets the default retention, and `pods=1h` that of one resource.
    pub fn set_retention(&mut self, rule: &str) -> Result<(), String> {
        let (resource, text) = rule.split_once('=').unwrap_or(("", rule));
        let retention =
            parse_duration(text).ok_or_else(|| format!("{text:?} is not a duration such as 4h or 7d"))?;
        match resource {
            "" if retention.is_zero() => return Err("the default retention cannot be zero".to_owned()),
            "" => self.retention = retention,
            name if api::names::is_dns_subdomain(name) => {
                self.resources.insert(name.to_owned(), retention);
            }
            name => return Err(format!("{name:?} is not a resource such as pods or deployments.apps")),
        }
        Ok(())
    }

    /// The same with a budget that fits a disk with so many free bytes.
    pub(super) fn on_disk(&self, free_bytes: Option<u64>) -> Self {
        let room = free_bytes.map_or(u64::MAX, |free| free / limits::ARCHIVE_FREE_SPACE_DIVISOR);
        Self { bytes_max: self.bytes_max.min(room.max(limits::ARCHIVE_BYTES_MIN)), ..self.clone() }
    }

    pub(super) fn retention_of(&self, resource: &str) -> Duration {
        self.resources.get(resource).copied().unwrap_or(self.retention)
    }

    pub(super) fn longest_retention(&self) -> Duration {
        self.resources.values().copied().fold(self.retention, Duration::max)
    }

    pub(super) fn not_archived(&self) -> BTreeSet<String> {
        self.resources.iter().filter(|(_, time)| time.is_zero()).map(|(name, _)| name.clone()).collect()
    }
}

/// Reads a duration as Go writes it, or whole days such as `3d`.
pub fn parse_duration(text: &str) -> Option<Duration> {
    match text.strip_suffix('d') {
        Some(days) => (24 * HOUR).checked_mul(u32::from(days.parse::<u16>().ok()?)),
        None => api::duration::parse_unsigned(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_yields_to_a_disk_that_fills() {
        let budget_mib = |free_mib: Option<u64>| {
            Options::default().on_disk(free_mib.map(|free| free << 20)).bytes_max >> 20
        };
        assert_eq!([None, Some(50_000), Some(1_000), Some(0)].map(budget_mib), [512, 512, 250, 16]);
    }

    #[test]
    fn a_rule_sets_the_default_or_one_resource() {
        let mut options = Options::default();
        for rule in ["7d", "events=1h", "secrets=0"] {
            options.set_retention(rule).unwrap();
        }
        let of = |resource: &str| options.retention_of(resource);
        assert_eq!([of("configmaps"), of("events"), of("pods")], [168 * HOUR, HOUR, 4 * HOUR]);
        assert!(options.not_archived().contains("secrets") && !options.not_archived().contains("events"));
        for wrong in ["0", "pods", "pods=-1h", "Pods=1h", "pods=1 day"] {
            assert!(options.set_retention(wrong).is_err(), "{wrong}");
        }
    }
}
