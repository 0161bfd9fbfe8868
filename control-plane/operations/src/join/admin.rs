//! A server of this machine, asked by an administrator: by whoever can read the cluster's keys.

use std::path::Path;

use client::grpc::ClientTls;
use serde::de::DeserializeOwned;

use super::{Error, LocalServer};
use crate::pki::Pki;

/// The way to such a server.
pub struct Admin {
    http: crate::http::Client,
    address: String,
    /// The certificate of the cluster CA.
    pub(crate) ca: String,
}

impl Admin {
    /// For the directory of a server, or of a cluster that `up` started. The audit log shows `user`.
    pub fn of(data_dir: &Path, port: Option<u16>, user: &str) -> Result<Self, Error> {
        let pki = Self::keys_in(data_dir)?;
        Self::with(&pki, LocalServer::address(data_dir, port).to_string(), &Self::tls(&pki, user)?)
    }

    /// For the server at `address`, a host and a port, of the cluster whose keys are in the directory `keys`.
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

    /// A new client certificate with all rights.
    pub(super) fn tls(pki: &Pki, user: &str) -> Result<ClientTls, Error> {
        Ok(pki.client_tls(user, &["system:masters"])?)
    }

    /// Its client, which any server of the cluster accepts.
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

    /// Sends a request to an endpoint that is not an object.
    pub async fn ask<T: DeserializeOwned>(
        &self,
        method: http::Method,
        path: &str,
    ) -> Result<T, crate::http::Error> {
        self.http.ask(method, &self.address, path).await
    }
}
