//! What a port of the nodes does. A host belongs to the most exact listener, and only that listener's rules count.

use crate::{
    hosts::Hosts,
    table::Table,
    tls::{ClientValidation, Identity},
};

/// What clients send first. All listeners of a port agree on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// A request of HTTP, whose `Host` chooses the listener.
    Http,
    /// A handshake of TLS, whose server name (SNI) chooses the listener.
    Tls,
    /// Anything. There is one listener.
    Tcp,
    /// Datagrams. There is one listener.
    Udp,
}

/// What a port does.
#[derive(Debug)]
pub struct Port {
    /// What clients speak.
    pub transport: Transport,
    /// Who takes them.
    pub listeners: Hosts<Listener>,
    /// The port that clients dial, if the Service of a Gateway leads them here.
    pub service_port: Option<u16>,
}

impl Port {
    /// Without listeners yet.
    pub fn new(transport: Transport) -> Self {
        Self { transport, listeners: Hosts::default(), service_port: None }
    }
}

/// What a listener does with a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// Nothing: it is not valid. It keeps its hosts, so that a less exact listener does not serve them.
    #[default]
    Closed,
    /// Reads requests.
    Http,
    /// Ends TLS and passes on what is inside.
    Terminate,
    /// Passes on the bytes as they are.
    Passthrough,
}

/// A listener of a Gateway, or one host of Ingresses.
#[derive(Debug, Default)]
pub struct Listener {
    /// What it does.
    pub mode: Mode,
    /// Where requests or connections go.
    pub table: Table,
    /// Certificates to choose from. Without any, clients see one that nobody trusts.
    pub certificates: Vec<Identity>,
    /// What clients have to prove.
    pub client_validation: Option<ClientValidation>,
    /// The certificate that is shown to pods that ask for one.
    pub client_certificate: Option<Identity>,
    /// Whether it is a Gateway's. Those take requests only on connections whose server name chose them.
    pub is_of_gateway: bool,
}
