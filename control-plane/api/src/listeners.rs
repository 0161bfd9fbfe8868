//! The listeners of a cluster's machines and their default ports.
//!
//! Components take their port from here, and declaring a listener is what reserves it: Services, Gateways and host ports cannot claim
//! the port, even before the feature is enabled. The service proxy finds reconfigured ports and those of other programs in the kernel.

/// A socket that accepts traffic at the addresses of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listener {
    /// `TCP` or `UDP`.
    pub protocol: &'static str,
    /// The default port.
    pub port: u16,
    /// Where it runs.
    pub scope: Scope,
    /// Its name in messages.
    pub purpose: &'static str,
}

/// The machines that have a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Every node.
    Nodes,
    /// Every server.
    Servers,
    /// It belongs to the operating system, and a machine may not have it.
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

/// The listener that has this port by default.
pub fn find(protocol: &str, port: i32) -> Option<&'static Listener> {
    ALL.iter().find(|listener| listener.protocol == protocol && i32::from(listener.port) == port)
}
