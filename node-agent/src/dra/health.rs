//! The device health that one DRA driver has reported. A report expires unless the driver repeats it.

use std::{collections::BTreeMap, time::Duration};

use proto::dra_health::{DeviceHealth, HealthStatus};
use tokio::time::Instant;

use crate::limits::{DRA_HEALTH_MESSAGE_BYTES_MAX, DRA_HEALTH_TIMEOUT};

/// The health of devices, by pool and device name.
pub type Devices = BTreeMap<(String, String), Health>;

/// The health of one device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// `Healthy`, `Unhealthy` or `Unknown`.
    pub status: &'static str,
    /// The driver's explanation.
    pub message: Option<String>,
}

/// The latest report about each device, and when it expires.
#[derive(Debug, Default)]
pub struct Reports(BTreeMap<(String, String), (Health, Instant)>);

impl Reports {
    /// Adds the `reported` devices and removes expired reports. Returns the current health.
    pub fn update(&mut self, reported: Vec<DeviceHealth>, now: Instant) -> Devices {
        for report in reported {
            let status = match report.health() {
                HealthStatus::Healthy => "Healthy",
                HealthStatus::Unhealthy => "Unhealthy",
                HealthStatus::Unknown => "Unknown",
            };
            let timeout = match report.health_check_timeout_seconds {
                ..=0 => DRA_HEALTH_TIMEOUT,
                // The cap keeps the expiry time from overflowing.
                seconds => Duration::from_secs(seconds.unsigned_abs().min(u64::from(u32::MAX))),
            };
            let health = Health { status, message: message(report.message) };
            let device = report.device.unwrap_or_default();
            self.0.insert((device.pool_name, device.device_name), (health, now + timeout));
        }
        self.0.retain(|_, (_, expiry)| *expiry > now);
        self.0.iter().map(|(device, (health, _))| (device.clone(), health.clone())).collect()
    }

    /// Returns when the next report expires.
    pub fn next_expiry(&self) -> Option<Instant> {
        self.0.values().map(|(_, expiry)| *expiry).min()
    }
}

/// Shortens a message to the length that the API accepts.
fn message(mut text: String) -> Option<String> {
    if text.len() > DRA_HEALTH_MESSAGE_BYTES_MAX {
        let end = (0..=DRA_HEALTH_MESSAGE_BYTES_MAX - 3).rfind(|at| text.is_char_boundary(*at));
        text.replace_range(end.unwrap_or(0).., "...");
    }
    (!text.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    use proto::dra_health::DeviceIdentifier;

    use super::*;

    #[test]
    fn a_report_expires_after_its_own_timeout_or_the_default() {
        let report = |name: &str, seconds| DeviceHealth {
            device: Some(DeviceIdentifier { pool_name: "p".into(), device_name: name.into() }),
            health: HealthStatus::Unhealthy.into(),
            health_check_timeout_seconds: seconds,
            message: "é".repeat(600),
        };
        let (mut reports, now) = (Reports::default(), Instant::now());
        let first = reports.update(vec![report("a", 5), report("b", -1), report("c", i64::MAX)], now);
        let health = &first[&("p".to_owned(), "a".to_owned())];
        assert_eq!((health.status, health.message.as_ref().unwrap().len()), ("Unhealthy", 1023));
        assert_eq!(reports.next_expiry(), Some(now + Duration::from_secs(5)));
        for (seconds, left) in [(4, 3), (5, 2), (30, 1)] {
            assert_eq!(reports.update(Vec::new(), now + Duration::from_secs(seconds)).len(), left);
        }
    }
}
