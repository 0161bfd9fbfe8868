//! Who is at the other end of a connection, and which listeners may serve it.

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

/// Where requests come from.
pub struct Client {
    /// Who has connected, or whom the PROXY protocol names.
    pub peer: Sender,
    /// If it speaks TLS.
    tls: Option<Session>,
    /// Its place among the connections of the proxy.
    pub(super) permit: ConnectionPermit,
}

/// What a client said in its handshake.
pub struct Session {
    server_name: String,
    certificates: Vec<CertificateDer<'static>>,
    /// The version of the validation that they passed last.
    passed: Mutex<Option<Arc<str>>>,
}

impl Session {
    /// After a handshake with a listener. Certificates that it did not check are forgotten: they may be anybody's.
    pub fn new(server_name: String, certificates: Vec<CertificateDer<'static>>, listener: &Listener) -> Self {
        let checked = listener.client_validation.as_ref().filter(|validation| !validation.is_optional);
        let passed = checked.map(|validation| Arc::clone(&validation.version));
        let certificates = if passed.is_some() { certificates } else { Vec::new() };
        Self { server_name, certificates, passed: Mutex::new(passed) }
    }

    /// The CAs may have changed since the handshake. A client that they still accept keeps its connection.
    fn passes(&self, validation: &ClientValidation) -> bool {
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
    /// Without TLS, so far.
    pub fn new(address: IpAddr, port: u16, permit: ConnectionPermit) -> Self {
        Self { peer: Sender::new(address, port, false), tls: None, permit }
    }

    /// After its handshake.
    pub fn secure(&mut self, session: Session) {
        (self.tls, self.peer.is_secure) = (Some(session), true);
    }

    /// The listener for a host. 421 tells a client to make a new connection: this one was made for another listener, whose
    /// demands it met instead (RFC 9110, section 15.5.20).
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
                (!listener.is_of_gateway || is_chosen())
                    && listener.client_validation.as_ref().is_none_or(|validation| session.passes(validation))
            }
        };
        if fits && listener.mode == Mode::Http { Ok(listener) } else { Err(StatusCode::MISDIRECTED_REQUEST) }
    }
}
