//! The metric for the age of each local volume's last backup. Every server computes it from its own watch
//! cache.

use client::{clock, local_volumes::PROVISIONER, refs, typed::resource_of, volume_backups::State};
use k8s_openapi::api::core::v1::PersistentVolume;
use prometheus_text::{Format, Kind, Page};
use registry::Registry;

use super::plan;

pub(super) struct BackupAges(pub(super) Registry);

impl apiserver::Report for BackupAges {
    fn metrics(&self, text: &mut String) {
        let Some(stored) = self.0.cached(&resource_of::<PersistentVolume>()) else { return };
        let volumes = stored.iter().filter_map(|stored| {
            let json = stored.json.bytes();
            let json = std::str::from_utf8(&json).ok().filter(|json| json.contains(PROVISIONER))?;
            api::json::trusted::from_str::<PersistentVolume>(json).ok()
        });
        let mut page = Page::new(Format::OpenMetrics);
        let help = "Age of a local volume's last backup, or the time since 1970 if it has none.";
        let mut family = page.family("kontiki_volume_backup_age_seconds", Kind::Gauge, help);
        for volume in volumes.filter(plan::is_local) {
            let time = State::of(&volume).unwrap_or_default().last_backup.map_or(0, |backup| backup.time);
            let (namespace, claim) = plan::claim_key(&volume);
            let labels = [
                ("persistentvolume", refs::name(&volume)),
                ("namespace", namespace),
                ("persistentvolumeclaim", claim),
            ];
            family.value(&labels, clock::now().as_second().abs_diff(time) as f64);
        }
        text.push_str(page.end().trim_end_matches("# EOF\n"));
    }
}
