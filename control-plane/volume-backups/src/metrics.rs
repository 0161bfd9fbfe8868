//! The metric for the age of the backup that protects each local volume. Every server computes it from its
//! own watch cache.

use client::clock;
use prometheus_text::{Format, Kind, Page};
use registry::Registry;

use super::Report;

pub(super) struct BackupAges(pub(super) Registry);

impl apiserver::Report for BackupAges {
    fn metrics(&self, text: &mut String) {
        let Some(report) = Report::cached(&self.0) else { return };
        let mut page = Page::new(Format::OpenMetrics);
        let help = "Age of the backup that protects a local volume, or the time since 1970 if none does.";
        let mut family = page.family("kontiki_volume_backup_age_seconds", Kind::Gauge, help);
        let never = clock::now().as_second().unsigned_abs();
        for volume in &report.volumes {
            let (namespace, claim) = volume.claim_key();
            let labels = [
                ("persistentvolume", volume.name.as_str()),
                ("namespace", namespace),
                ("persistentvolumeclaim", claim),
            ];
            family.value(&labels, volume.backup_age_seconds.unwrap_or(never) as f64);
        }
        text.push_str(page.end().trim_end_matches("# EOF\n"));
    }
}
