//! The certificates of a server: issued by the cluster's CAs, stored in files, and rotated while in use.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use apiserver::pki::Issued;
use store_client::remote::{self, RemoteKv};
use tracing::{info, warn};

use crate::{
    ServerOptions,
    files::{read_text, write_private},
    limits::RENEWAL_CHECK,
    options::peer_host,
    pki::{self, Error, Pki},
};

/// Which peers a certificate is presented to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateRole {
    /// The certificate is presented to API clients.
    Clients,
    /// The certificate is presented to node agents, for log and exec requests.
    Nodes,
    /// The certificate is presented to the other store members and to store clients.
    Members,
    /// The certificate is presented to an external store.
    Store,
}

/// Paths of a certificate and its private key.
pub struct Files {
    /// The certificate, as PEM.
    pub certificate: PathBuf,
    /// The private key, as PEM.
    pub key: PathBuf,
}

impl Files {
    /// Reads the certificate and the key, in that order.
    pub fn read(&self) -> Result<(String, String), Error> {
        Ok((read_text(&self.certificate)?, read_text(&self.key)?))
    }
}

impl CertificateRole {
    /// Returns the certificate roles that a server with these options needs.
    pub fn by(options: &ServerOptions) -> [Self; 3] {
        let store = if options.has_embedded_store { Self::Members } else { Self::Store };
        [Self::Clients, Self::Nodes, store]
    }

    /// Where the certificate and its key are stored.
    pub fn files(self, options: &ServerOptions) -> Files {
        let name = match self {
            Self::Clients => "server",
            Self::Nodes => "node-client",
            Self::Members => "store",
            Self::Store => "store-client",
        };
        let dir = options.data_dir.join("tls");
        Files { certificate: dir.join(format!("{name}.crt")), key: dir.join(format!("{name}.key")) }
    }

    /// Issues a new certificate without writing it to disk.
    pub fn create(self, options: &ServerOptions, pki: &Pki) -> Result<Issued, Error> {
        let peer_url = options.peer_url().unwrap_or_default();
        let host = peer_host(&peer_url).map(|(host, _)| host);
        Ok(match self {
            Self::Clients => {
                let mut names = options.tls_san.clone();
                names.extend(host.map(str::to_owned));
                names.retain(|name| name.parse::<IpAddr>().is_err());
                let mut issued =
                    pki.server_with_names(&options.name, &api_addresses(options), &options.domain, &names)?;
                // Include cross certificates for clients that trust only an earlier CA. Most pods read
                // `ca.crt` only once, so they do not notice a CA rotation.
                issued.certificate =
                    pki::with_cross_certificates(&issued.certificate, pki.cross_certificates());
                // Append the CA certificate to the chain. A joining machine has only the CA's hash, and needs
                // the certificate to verify the server.
                issued.certificate.push_str(pki.ca());
                issued
            }
            Self::Nodes => pki.client("kube-apiserver-kubelet-client", &["system:masters"])?,
            Self::Members => {
                let listeners: Vec<_> = options.listen_peer.into_iter().chain(options.listen_etcd).collect();
                let ip = host.and_then(|host| host.parse::<IpAddr>().ok());
                let addresses = addresses(options, &listeners, ip.as_slice());
                pki.store_member_at(&options.name, &addresses, host.filter(|_| ip.is_none()))?
            }
            Self::Store => pki.store_client("kontiki-apiserver")?,
        })
    }

    /// Issues a new certificate and writes it and its key to disk.
    pub fn issue(self, options: &ServerOptions, pki: &Pki) -> Result<Files, Error> {
        let Issued { certificate, key } = self.create(options, pki)?;
        let files = self.files(options);
        // Write the certificate after the key. If this is interrupted, the old certificate is still due for
        // renewal, so the renewal is retried.
        write_private(&files.key, key.as_bytes())?;
        write_private(&files.certificate, certificate.as_bytes())?;
        Ok(files)
    }

    /// Renews the certificate if it expires soon. Returns whether it was renewed.
    fn renew(self, options: &ServerOptions, now: jiff::Timestamp) -> Result<bool, Error> {
        let current = read_text(&self.files(options).certificate)?;
        let is_due = apiserver::pki::needs_renewal(&current, now)?;
        if is_due {
            self.issue(options, &Pki::load(&options.pki_dir)?)?;
        }
        Ok(is_due)
    }
}

/// Renews the server's certificates. The store member reloads its own files. Never returns.
pub async fn renew(options: ServerOptions, api: apiserver::Handle, store: Option<RemoteKv>) {
    let mut all = CertificateRole::by(&options).map(|role| (role, false));
    loop {
        tokio::time::sleep(RENEWAL_CHECK).await;
        for (role, is_new) in &mut all {
            let role = *role;
            let mut renewed = || -> Result<bool, Box<dyn std::error::Error>> {
                // Use `|=` so that `is_new` stays set if reloading a renewed certificate failed earlier. The
                // reload is then retried.
                *is_new |= role.renew(&options, jiff::Timestamp::now())?;
                if !*is_new {
                    return Ok(false);
                }
                match (role, &store) {
                    (CertificateRole::Clients | CertificateRole::Nodes, _) => api.reload_certificates()?,
                    (CertificateRole::Store, Some(store)) => {
                        let pki = Pki::load(&options.pki_dir)?;
                        let tls = client_tls(&pki, role.files(&options).read()?);
                        store.renew_tls(&tls)?;
                    }
                    (CertificateRole::Members | CertificateRole::Store, _) => {}
                }
                *is_new = false;
                Ok(true)
            };
            match renewed() {
                Ok(true) => {
                    info!(server = options.name, to = ?role, "server certificate renewed")
                }
                Ok(false) => {}
                Err(why) => {
                    warn!(error = %why, to = ?role, "cannot renew a server certificate");
                }
            }
        }
    }
}

/// Returns the TLS configuration for an external store. `identity` is the certificate and key.
pub fn client_tls(pki: &Pki, identity: (String, String)) -> remote::Tls {
    remote::Tls { ca_pem: pki.store_ca().to_owned(), identity_pem: Some(identity), server_name: None }
}

/// Returns the IP SANs of the API serving certificate.
pub(crate) fn api_addresses(options: &ServerOptions) -> Vec<IpAddr> {
    let service = options.service_cidr.host(1);
    let further = options.tls_san.iter().filter_map(|name| name.parse::<IpAddr>().ok());
    let others: Vec<IpAddr> = options.virtual_ip.into_iter().chain([service]).chain(further).collect();
    addresses(options, &[options.listen], &others)
}

/// Returns the loopback, advertised and listen addresses plus `others`, deduplicated.
fn addresses(options: &ServerOptions, listeners: &[SocketAddr], others: &[IpAddr]) -> Vec<IpAddr> {
    let listeners = listeners.iter().map(SocketAddr::ip).filter(|ip| !ip.is_unspecified());
    let mut addresses = vec![IpAddr::V4(Ipv4Addr::LOCALHOST), options.advertise];
    addresses.extend(listeners.chain(others.iter().copied()));
    addresses.sort();
    addresses.dedup();
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_serving_certificate_includes_extra_sans() {
        use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject as _};
        let options = ServerOptions {
            tls_san: vec!["*.example.com".into(), "192.0.2.7".into()],
            ..ServerOptions::in_dir(std::path::Path::new(""))
        };
        let issued = CertificateRole::Clients.create(&options, &Pki::create().unwrap()).unwrap();
        let certificate = CertificateDer::from_pem_slice(issued.certificate.as_bytes()).unwrap();
        let leaf = http_client::tls::Leaf::parse(&certificate).unwrap();
        for (name, expect) in [("api.example.com", true), ("192.0.2.7", true), ("example.org", false)] {
            let verified = leaf.verify_name(&ServerName::try_from(name).unwrap());
            assert_eq!(verified.is_ok(), expect, "{name}");
        }
    }

    #[test]
    fn certificates_are_renewed_with_a_third_of_their_lifetime_left() {
        let dir = tempfile::tempdir().unwrap();
        let options = ServerOptions::in_dir(dir.path());
        let remote = ServerOptions { has_embedded_store: false, ..options.clone() };
        let pki = Pki::open(&options.pki_dir).unwrap();
        let after = |days: i64| jiff::Timestamp::now() + jiff::SignedDuration::from_hours(24 * days);
        for role in CertificateRole::by(&options).into_iter().chain([CertificateRole::by(&remote)[2]]) {
            let before = role.issue(&options, &pki).unwrap().read().unwrap();
            assert!(!role.renew(&options, after(240)).unwrap());
            assert_eq!(role.files(&options).read().unwrap(), before);
            assert!(role.renew(&options, after(250)).unwrap());
            assert_ne!(role.files(&options).read().unwrap(), before);
        }
        // Renewal must not generate new CAs, which no peer would trust.
        std::fs::rename(&options.pki_dir, dir.path().join("away")).unwrap();
        let before = CertificateRole::Clients.files(&options).read().unwrap();
        CertificateRole::Clients.renew(&options, after(250)).unwrap_err();
        assert_eq!(CertificateRole::Clients.files(&options).read().unwrap(), before);
    }
}
