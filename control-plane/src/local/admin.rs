//! A server of this machine, asked by an administrator: by whoever can read the cluster's keys.

use std::path::Path;

use client::grpc::ClientTls;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Error, state::Layout};
use crate::pki::Pki;

/// Port of `kontiki server` unless it was given another.
pub const SERVER_PORT: u16 = 6443;

/// The way to such a server.
pub(crate) struct Admin {
    http: crate::http::Client,
    address: String,
    /// The certificate of the cluster's authority.
    pub(crate) ca: String,
}

impl Admin {
    /// For the directory of a server, or of a cluster that `up` started. The audit log shows `user`.
    pub(crate) fn of(data_dir: &Path, port: Option<u16>, user: &str) -> Result<Self, Error> {
        let layout = Layout::new(data_dir);
        let port = match port {
            Some(port) => port,
            None if layout.exists() => layout.read()?.api_port(),
            None => SERVER_PORT,
        };
        if !layout.pki().exists() {
            let dir = data_dir.display();
            return Err(Error::Refused(format!(
                "{dir} holds no keys of a cluster: name a server's directory with --data-dir"
            )));
        }
        let failed = |why: &dyn std::error::Error| Error::Pki(client::error::chain(why));
        let pki = Pki::load(&layout.pki()).map_err(|why| failed(&why))?;
        let admin = pki.client(user, &["system:masters"]).map_err(|why| failed(&why))?;
        let tls = ClientTls {
            ca: pki.ca().as_bytes().to_vec(),
            cert: admin.certificate.into_bytes(),
            key: admin.key.into_bytes(),
        };
        let http = crate::http::Client::new(&tls).map_err(|why| failed(&why))?;
        Ok(Self { http, address: format!("127.0.0.1:{port}"), ca: pki.ca().to_owned() })
    }

    /// What the server answers with success.
    pub(crate) async fn ask<T: DeserializeOwned>(
        &self,
        method: http::Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, crate::http::Error> {
        self.http.ask(method, &self.address, path, body).await
    }
}
