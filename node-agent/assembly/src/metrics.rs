//! Node certificate metrics, with the same names as in the kubelet.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use apiserver::pki::Validity;
use prometheus_text::{Format, Kind, Page};

/// The metric names for remaining lifetime and failed renewals. The first pair is for the client certificate,
/// and the second for the serving certificate.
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
    /// Appends the metrics to `text`. Rereads the certificate files, which change on renewal.
    pub(crate) fn write(&self, now_s: i64, text: &mut String) {
        let mut page = Page::new(Format::Plain);
        for (at, (left, failures)) in NAMES.into_iter().enumerate() {
            if let Some(validity) = std::fs::read(&self.files[at]).ok().and_then(|pem| Validity::of(&pem)) {
                page.family(left, Kind::Gauge, "Time until the certificate expires.")
                    .value(&[], (validity.until_s - now_s) as f64);
            }
            page.family(failures, Kind::Counter, "Number of failed certificate renewals.")
                .value(&[], self.failed_renewals[at].load(Ordering::Relaxed) as f64);
        }
        text.push_str(&page.end());
    }
}
