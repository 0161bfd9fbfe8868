//! Webhooks that a test serves on localhost.

use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
};

use api::{
    GroupVersionResource,
    objects::{Objects as _, Target, WriteOptions},
};
use apiserver::pki::{Authority, Issued};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use operations::pki;
use serde_json::{Value, json};

use super::{Error, manifests};
use crate::ControlPlane;

/// A webhook server that the test runs on a port of 127.0.0.1: its serving certificate, and the
/// configurations that call it.
///
/// Production manifests work unmodified. If a webhook configuration, or a CRD from
/// [`Builder::crd_directory`](super::Builder::crd_directory), refers to a Service, the cluster calls the same
/// path on this port instead.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use kontiki::testing::{Cluster, Webhooks};
///
/// let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
/// let webhooks = Webhooks::on_port(listener.local_addr()?.port())?.directory("config/webhook");
/// // Serve HTTPS on `listener` with `webhooks.certificate()` and `webhooks.key()`.
/// let cluster = Cluster::builder().webhooks(webhooks).start().await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Webhooks {
    port: u16,
    ca: String,
    serving: Issued,
    paths: Vec<PathBuf>,
}

impl Webhooks {
    /// Generates a CA and a serving certificate for `localhost` and 127.0.0.1.
    pub fn on_port(port: u16) -> Result<Self, Error> {
        let authority = Authority::create("webhook-ca").map_err(pki::Error::from)?;
        let serving =
            authority.issue_server("webhook", &[], &["localhost".to_owned()], &[Ipv4Addr::LOCALHOST.into()]);
        let serving = serving.map_err(pki::Error::from)?;
        Ok(Self { port, ca: authority.certificate().to_owned(), serving, paths: Vec::new() })
    }

    /// Installs the mutating and validating webhook configurations in a directory or a file when the cluster
    /// starts.
    #[must_use]
    pub fn directory(mut self, path: impl Into<PathBuf>) -> Self {
        self.paths.push(path.into());
        self
    }

    /// The serving certificate, as PEM.
    pub fn certificate(&self) -> &str {
        &self.serving.certificate
    }

    /// The serving certificate's private key, as PEM.
    pub fn key(&self) -> &str {
        &self.serving.key
    }

    /// The CA certificate as PEM: the `caBundle` of a configuration that the test creates itself.
    pub fn ca_bundle(&self) -> &str {
        &self.ca
    }

    /// Writes `tls.crt` and `tls.key` into a directory, where most webhook servers look for them.
    pub fn write_certificate(&self, directory: &Path) -> Result<(), Error> {
        let saved = self.serving.save(&directory.join("tls.crt"), &directory.join("tls.key"));
        Ok(saved.map_err(pki::Error::from)?)
    }

    pub(super) fn redirect_conversion(&self, crd: &mut Value) {
        if let Some(client_config) = crd.pointer_mut("/spec/conversion/webhook/clientConfig") {
            self.redirect(client_config);
        }
    }

    pub(super) async fn install(&self, server: &ControlPlane) -> Result<(), Error> {
        let (objects, options) = (server.objects(), WriteOptions::default());
        for path in &self.paths {
            for mut configuration in manifests::read(path, "WebhookConfiguration")? {
                let webhooks = configuration.get_mut("webhooks").and_then(Value::as_array_mut);
                for webhook in webhooks.into_iter().flatten() {
                    if let Some(client_config) = webhook.get_mut("clientConfig") {
                        self.redirect(client_config);
                    }
                }
                let plural =
                    format!("{}s", configuration["kind"].as_str().unwrap_or_default().to_lowercase());
                let name = api::meta::name(&configuration).to_owned();
                let resource = GroupVersionResource::new("admissionregistration.k8s.io", "v1", &plural);
                let target = Target::new(resource, "", &name);
                let created = objects.create(&target, configuration.to_string().into(), &options).await;
                created.map_err(|status| Error::Webhook { name, source: Box::new(status) })?;
            }
        }
        Ok(())
    }

    fn redirect(&self, client_config: &mut Value) {
        let Some(service) = client_config.get("service") else { return };
        let url = format!("https://127.0.0.1:{}{}", self.port, service["path"].as_str().unwrap_or_default());
        *client_config = json!({"url": url, "caBundle": STANDARD.encode(&self.ca)});
    }
}
