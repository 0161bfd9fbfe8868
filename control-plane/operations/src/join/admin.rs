//! Administrative access to a local server, for any user who can read the cluster keys.

use std::path::Path;

use client::grpc::ClientTls;
use serde::de::DeserializeOwned;

use super::{Error, LocalServer};
use crate::pki::Pki;

/// A client for one server, with administrator credentials.
pub struct Admin {
    http: crate::http::Client,
    address: String,
    /// The certificate of the cluster CA.
    pub(crate) ca: String,
}

impl Admin {
    /// Creates a client from the directory of a server or of a cluster started by `up`. The audit log records
    /// `user`.
    pub fn of(data_dir: &Path, port: Option<u16>, user: &str) -> Result<Self, Error> {
        let pki = Self::keys_in(data_dir)?;
        Self::with(&pki, LocalServer::address(data_dir, port).to_string(), &Self::tls(&pki, user)?)
    }

    /// Creates a client for the server at `address` (`host:port`), using the PKI directory `keys`.
    pub(super) fn at(keys: &Path, address: String, user: &str) -> Result<Self, Error> {
        let pki = Pki::load(keys)?;
        Self::with(&pki, address, &Self::tls(&pki, user)?)
    }

    pub(super) fn with(pki: &Pki, address: String, tls: &ClientTls) -> Result<Self, Error> {
        Ok(Self { http: crate::http::Client::new(tls)?, address, ca: pki.signer().to_owned() })
    }

    pub(super) fn keys_in(data_dir: &Path) -> Result<Pki, Error> {
        let keys = LocalServer::pki_dir(data_dir);
        if !keys.exists() {
            return Err(Error::NoKeys(data_dir.to_owned()));
        }
        Ok(Pki::load(&keys)?)
    }

    /// Issues a `system:masters` client certificate.
    pub(super) fn tls(pki: &Pki, user: &str) -> Result<ClientTls, Error> {
        Ok(pki.client_tls(user, &["system:masters"])?)
    }

    /// Returns the HTTP client, whose credentials are valid for every server in the cluster.
    pub(crate) fn into_client(self) -> crate::http::Client {
        self.http
    }

    /// Connects the typed client.
    pub async fn objects(&self) -> Result<client::Client, crate::http::Error> {
        self.http.objects(&self.address).await
    }

    /// Makes one call with the typed client, on a new connection.
    pub async fn call<T, F>(&self, call: impl FnOnce(client::Client) -> F) -> Result<T, crate::http::Error>
    where
        F: Future<Output = Result<T, client::Error>>,
    {
        Ok(Box::pin(call(self.objects().await?)).await?)
    }

    /// Sends a request to a non-resource endpoint, and decodes the JSON response.
    pub async fn request_json<T: DeserializeOwned>(
        &self,
        method: http::Method,
        path: &str,
    ) -> Result<T, crate::http::Error> {
        self.http.request_json(method, &self.address, path).await
    }
}
