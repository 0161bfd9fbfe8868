//! Combines the backup settings of a claim, its StorageClass and the BackupLocation. Times are in seconds.

use std::time::Duration;

use client::{
    volume_backups::{INTERVAL, RECOVERY, RETENTION},
    volumes::annotation,
};
use k8s_openapi::api::{core::v1::PersistentVolumeClaim, storage::v1::StorageClass};

use super::{objects::DAY, resources::LocationSpec};

const DEFAULT_RETENTION: i64 = 7 * DAY;
/// The minimum backup interval, which bounds the work that one claim can cause.
const INTERVAL_MIN: i64 = 60;

/// The settings that apply to one volume.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Policy {
    /// The time between scheduled backups, if they are enabled.
    pub(super) interval: Option<i64>,
    /// How long backups are kept. If a setting is invalid, all are kept. A claim can only extend the retention,
    /// because backups must outlast a stolen credential for the claim's namespace.
    pub(super) retention: i64,
    /// Whether the volume is restored elsewhere when its node is out of service.
    pub(super) recovers: bool,
    /// An annotation whose value is not a duration.
    pub(super) invalid: Option<&'static str>,
}

impl Policy {
    pub(super) fn new(
        claim: Option<&PersistentVolumeClaim>,
        class: Option<&StorageClass>,
        limits: &LocationSpec,
        default_interval: Duration,
    ) -> Self {
        let of_class = |key: &str| annotation(&class?.metadata, key);
        let setting = |key: &str| claim.and_then(|claim| annotation(&claim.metadata, key)).or(of_class(key));
        let interval = setting(INTERVAL).and_then(parse).unwrap_or(seconds(default_interval));
        // Without a backup location, backups use a server's own disk, which a claim alone must not fill.
        let is_enabled = !default_interval.is_zero() || of_class(INTERVAL).is_some();
        let retentions = [setting(RETENTION), of_class(RETENTION), Some(limits.min_retention.as_str())]
            .map(|text| text.map_or(DEFAULT_RETENTION, |text| parse(text).unwrap_or(i64::MAX)));
        Self {
            interval: (is_enabled && interval > 0).then_some(interval.max(INTERVAL_MIN)),
            retention: retentions.into_iter().fold(0, i64::max),
            recovers: setting(RECOVERY) == Some("automatic"),
            invalid: [INTERVAL, RETENTION]
                .into_iter()
                .find(|key| setting(key).is_some_and(|text| parse(text).is_none())),
        }
    }
}

fn parse(text: &str) -> Option<i64> {
    go_duration::parse(text).ok().map(seconds)
}

fn seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An empty value stands for a missing annotation.
    fn policy(key: &str, of_claim: &str, of_class: &str, default_interval: u64) -> Policy {
        let (mut claim, mut class) = (PersistentVolumeClaim::default(), StorageClass::default());
        for (metadata, value) in [(&mut claim.metadata, of_claim), (&mut class.metadata, of_class)] {
            metadata.annotations = (!value.is_empty()).then(|| [(key.to_owned(), value.to_owned())].into());
        }
        Policy::new(
            Some(&claim),
            Some(&class),
            &LocationSpec::default(),
            Duration::from_secs(default_interval),
        )
    }

    #[test]
    fn a_claim_can_only_extend_the_retention() {
        for (claim, class, expected) in [
            ("1s", "720h", 30 * DAY),
            ("1s", "", 7 * DAY),
            ("720h", "48h", 30 * DAY),
            ("", "48h", 2 * DAY),
            ("1s", "1s", DAY),
            ("30d", "", i64::MAX),
        ] {
            assert_eq!(policy(RETENTION, claim, class, 900).retention, expected, "{claim} {class}");
        }
        assert_eq!(policy(RETENTION, "30d", "", 900).invalid, Some(RETENTION));
    }

    #[test]
    fn a_claim_alone_cannot_schedule_backups_without_a_location() {
        for (claim, class, default, expected) in [
            ("5m", "", 0, None),
            ("5m", "0", 0, Some(300)),
            ("", "", 900, Some(900)),
            ("soon", "", 900, Some(900)),
            ("1s", "1h", 900, Some(60)),
            ("0", "1h", 900, None),
        ] {
            assert_eq!(policy(INTERVAL, claim, class, default).interval, expected, "{claim} {class}");
        }
    }
}
