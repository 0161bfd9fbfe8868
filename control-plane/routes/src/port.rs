//! The configuration of a proxy port. A host is served only by the rules of its most specific listener.

use crate::{
    hosts::Hosts,
    table::Table,
    tls::{ClientValidation, Identity},
};

/// The outer protocol of a port, shared by all its listeners.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// Plain HTTP. The `Host` header selects the listener.
    Http,
    /// TLS. The server name (SNI) selects the listener.
    Tls,
    /// Raw TCP, with a single listener.
    Tcp,
    /// UDP, with a single listener.
    Udp,
}

/// A port that the proxy listens on.
#[derive(Debug)]
pub struct Port {
    /// The port's protocol.
    pub transport: Transport,
    /// The listeners by host.
    pub listeners: Hosts<Listener>,
    /// The client-facing port, if traffic arrives through a Gateway's Service.
    pub service_port: Option<u16>,
}

impl Port {
    /// Creates a port with no listeners.
    pub fn new(transport: Transport) -> Self {
        Self { transport, listeners: Hosts::default(), service_port: None }
    }
}

/// What a listener does with a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Serves nothing, because the listener is invalid. It keeps its hosts, so that no less specific listener
    /// serves them.
    #[default]
    Closed,
    /// Proxies HTTP requests.
    Http,
    /// Terminates TLS and forwards the decrypted stream.
    Terminate,
    /// Forwards the bytes unchanged.
    Passthrough,
}

/// A Gateway listener, or a single host served by Ingresses.
#[derive(Debug, Default)]
pub struct Listener {
    /// How connections are handled.
    pub mode: Mode,
    /// The routing table.
    pub table: Table,
    /// The serving certificates. If empty, an untrusted fallback certificate is presented.
    pub certificates: Vec<Identity>,
    /// Client certificate validation, if enabled.
    pub client_validation: Option<ClientValidation>,
    /// The client certificate presented to backends that request one.
    pub client_certificate: Option<Identity>,
    /// Whether this is a Gateway listener, which accepts requests only on connections whose SNI selected it.
    pub belongs_to_gateway: bool,
}
