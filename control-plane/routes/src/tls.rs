//! Who proves what by TLS: the node to clients and pods, clients and pods to the node.
//!
//! Each of these has a `version` that changes with its content. It tells whether a connection that was made earlier
//! still meets what is asked now.

use std::sync::Arc;

use rustls::{RootCertStore, server::danger::ClientCertVerifier, sign::CertifiedKey};
use rustls_pki_types::ServerName;

use crate::{
    Key,
    material::{self, Lookup, Source},
};

/// A certificate with its key.
#[derive(Clone, Debug)]
pub struct Identity {
    /// Changes with the content.
    pub version: Arc<str>,
    /// The chain and the key.
    pub key: Arc<CertifiedKey>,
}

impl Identity {
    /// That of a Secret, or why there is none.
    pub(crate) fn read(lookup: Lookup<'_>, secret: Key) -> Result<Self, String> {
        let source = Source::Secret(secret);
        let material = material::read(lookup, &source)?;
        let key = material.certificate.clone().map_err(|why| format!("{source}: {why}"))?;
        Ok(Self { version: Arc::clone(&material.version), key })
    }
}

/// Clients are asked for a certificate that one of the given CAs has signed.
#[derive(Clone, Debug)]
pub struct ClientValidation {
    /// Changes with the content.
    pub version: Arc<str>,
    /// Checks it.
    pub verifier: Arc<dyn ClientCertVerifier>,
    /// Whether clients with another certificate, or with none, are let in too.
    pub is_optional: bool,
}

/// How pods are spoken to by TLS.
#[derive(Clone, Debug)]
pub struct BackendTls {
    /// Changes with the content.
    pub version: Arc<str>,
    /// Sent as SNI, and looked for in the certificate unless there are `alternative_names`. The pod's address if not set.
    pub server_name: Option<ServerName<'static>>,
    /// The certificate has to have one of these.
    pub alternative_names: Vec<AlternativeName>,
    /// Who has to have signed it.
    pub trust: Trust,
}

impl BackendTls {
    /// For a server of this name, or of any name.
    pub fn new(server_name: Option<ServerName<'static>>, trust: Trust) -> Self {
        let version = format!("{server_name:?} {trust:?}").into();
        Self { version, server_name, alternative_names: Vec::new(), trust }
    }
}

/// A subject alternative name of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AlternativeName {
    /// A name of DNS.
    Hostname(String),
    /// Such as a SPIFFE ID.
    Uri(String),
}

/// Whose certificates are believed.
#[derive(Clone, Debug)]
pub enum Trust {
    /// Those that these CAs have signed.
    Authorities(Arc<RootCertStore>),
    /// Those that the machine believes.
    System,
    /// Anybody's, as ingress-nginx does with `backend-protocol: HTTPS`.
    Anybody,
}
