//! The peer of a connection, and the listeners that may serve it.

use std::{net::IpAddr, sync::Arc};

use http::StatusCode;
use parking_lot::Mutex;
use routes::{
    port::{Listener, Mode, Port, Transport},
    tls::ClientValidation,
};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::sender::Sender;
use crate::capacity::ConnectionPermit;

/// A client connection.
pub struct Client {
    /// The connected peer, or the client given by the PROXY protocol.
    pub peer: Sender,
    /// The TLS session, if any.
    tls: Option<Session>,
    /// The connection's share of the proxy's capacity.
    pub(super) permit: ConnectionPermit,
}

/// The server name and client certificates from a TLS handshake.
pub struct Session {
    server_name: String,
    certificates: Vec<CertificateDer<'static>>,
    /// The version of the client validation settings against which the certificates were last verified
    /// successfully.
    passed: Mutex<Option<Arc<str>>>,
}

impl Session {
    /// Records a completed handshake. Discards certificates that the listener did not verify, because they
    /// prove nothing.
    pub fn new(server_name: String, certificates: Vec<CertificateDer<'static>>, listener: &Listener) -> Self {
        let checked = listener.client_validation.as_ref().filter(|validation| !validation.is_optional);
        let passed = checked.map(|validation| Arc::clone(&validation.version));
        let certificates = if passed.is_some() { certificates } else { Vec::new() };
        Self { server_name, certificates, passed: Mutex::new(passed) }
    }

    /// Whether the client certificate is valid under the current CAs, which may have changed since the
    /// handshake. If so, the connection remains usable.
    fn has_valid_certificate(&self, validation: &ClientValidation) -> bool {
        if validation.is_optional {
            return true;
        }
        let mut passed = self.passed.lock();
        if passed.as_ref() != Some(&validation.version) {
            let Some((own, intermediates)) = self.certificates.split_first() else { return false };
            if validation.verifier.verify_client_cert(own, intermediates, UnixTime::now()).is_err() {
                return false;
            }
            *passed = Some(Arc::clone(&validation.version));
        }
        true
    }
}

impl Client {
    /// Creates a client without a TLS session.
    pub fn new(address: IpAddr, port: u16, permit: ConnectionPermit) -> Self {
        Self { peer: Sender::new(address, port, false), tls: None, permit }
    }

    /// Attaches the TLS session after the handshake.
    pub fn secure(&mut self, session: Session) {
        (self.tls, self.peer.is_secure) = (Some(session), true);
    }

    /// Returns the listener for `host`. Fails with 421 if the connection was established under another
    /// listener's requirements, which tells the client to reconnect (RFC 9110, section 15.5.20).
    pub(super) fn listener<'a>(&self, port: &'a Port, host: &str) -> Result<&'a Listener, StatusCode> {
        let listener = port.listeners.nearest(host).ok_or(StatusCode::NOT_FOUND)?;
        let fits = match &self.tls {
            None => port.transport == Transport::Http,
            Some(session) => {
                let is_chosen = || {
                    port.listeners
                        .nearest(&session.server_name)
                        .is_some_and(|named| std::ptr::eq(named, listener))
                };
                (!listener.belongs_to_gateway || is_chosen())
                    && listener
                        .client_validation
                        .as_ref()
                        .is_none_or(|validation| session.has_valid_certificate(validation))
            }
        };
        if fits && listener.mode == Mode::Http { Ok(listener) } else { Err(StatusCode::MISDIRECTED_REQUEST) }
    }
}
