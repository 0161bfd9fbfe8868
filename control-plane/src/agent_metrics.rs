//! The metrics of a node's certificates, under the kubelet's names.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use apiserver::pki::Validity;
use prometheus_text::{Format, Kind, Page};

/// The names of the time that is left and of the failed renewals: for the client certificate, and for the serving one.
const NAMES: [(&str, &str); 2] = [
    (
        "kubelet_certificate_manager_client_ttl_seconds",
        "kubelet_certificate_manager_client_expiration_renew_errors",
    ),
    ("kubelet_certificate_manager_server_ttl_seconds", "kubelet_server_expiration_renew_errors"),
];

/// The client certificate and the serving certificate of a node.
pub(crate) struct Certificates {
    pub(crate) files: [PathBuf; 2],
    pub(crate) failed_renewals: Arc<[AtomicU64; 2]>,
}

impl Certificates {
    /// Reads the files, which change when they are renewed.
    pub(crate) fn write(&self, now_s: i64, text: &mut String) {
        let mut page = Page::new(Format::Plain);
        for (at, (left, failures)) in NAMES.into_iter().enumerate() {
            if let Some(validity) = std::fs::read(&self.files[at]).ok().and_then(|pem| Validity::of(&pem)) {
                page.family(left, Kind::Gauge, "Time until the certificate expires.")
                    .value(&[], (validity.until_s - now_s) as f64);
            }
            page.family(failures, Kind::Counter, "Renewals of the certificate that failed.")
                .value(&[], self.failed_renewals[at].load(Ordering::Relaxed) as f64);
        }
        text.push_str(&page.end());
    }
}
