//! The network listeners on cluster machines, and their default ports.
//!
//! Components take their default port from this module. Declaring a listener reserves its port: Services,
//! Gateways and host ports cannot use it, even while the listener's feature is disabled. To find non-default
//! ports and ports used by other processes, the service proxy queries the kernel.

/// A socket that listens on a machine's addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listener {
    /// `TCP` or `UDP`.
    pub protocol: &'static str,
    /// The default port.
    pub port: u16,
    /// The machines on which this listener runs.
    pub scope: Scope,
    /// What the port is used for, as shown in user-facing messages.
    pub purpose: &'static str,
}

/// The machines on which a listener runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Every node.
    Nodes,
    /// Every server.
    Servers,
    /// An operating system service, which may be absent on some machines.
    Host,
}

macro_rules! listeners {
    ($($name:ident: $protocol:literal, $port:literal, $scope:ident, $purpose:literal;)*) => {
        $(
            #[doc = concat!("The listener for ", $purpose, ".")]
            pub const $name: Listener =
                Listener { protocol: $protocol, port: $port, scope: Scope::$scope, purpose: $purpose };
        )*
        /// Every declared listener.
        pub const ALL: &[Listener] = &[$($name),*];
    };
}

listeners! {
    SSH: "TCP", 22, Host, "SSH";
    STORE_CLIENTS: "TCP", 2379, Servers, "the store";
    STORE_PEERS: "TCP", 2380, Servers, "the store";
    API_SERVER: "TCP", 6443, Servers, "the API server";
    CONSOLE: "TCP", 7443, Servers, "the console";
    PROXY_STATUS: "TCP", 10_249, Nodes, "the status of the service proxy";
    AGENT: "TCP", 10_250, Nodes, "the node agent";
    PROXY_HEALTH: "TCP", 10_256, Nodes, "the health check of the service proxy";
    VXLAN: "UDP", 4789, Nodes, "VXLAN";
    WIREGUARD: "UDP", 51_822, Nodes, "WireGuard";
    CLUSTER_SET: "UDP", 51_823, Nodes, "the cluster set";
}

/// Finds a listener by protocol and default port.
pub fn find(protocol: &str, port: i32) -> Option<&'static Listener> {
    ALL.iter().find(|listener| listener.protocol == protocol && i32::from(listener.port) == port)
}
