//! The ownership table for ports on nodes, ports on external addresses, and host names.
//!
//! The table is a ConfigMap that tenants cannot write. A claim is a port or host name that an object uses. A
//! controller records each claim with its holder when it first appears, and removes it once none of the
//! holder's objects uses it. The first holder therefore keeps its claim, even if an older object is later
//! changed to use the same port or host name. Each node's service proxy and ingress proxy watch the table.
//! Each line contains a claim and its holder, separated by a space:
//!
//! ```text
//!   TCP/8080 shop/Service/web                 this port at the addresses of all nodes
//!   203.0.113.7 TCP/80 shop/Service/web       this port at one address
//!   host shop.example.com shop/Ingress/       the host belongs to the whole namespace
//! ```

use std::{collections::BTreeMap, fmt, net::IpAddr, ops::RangeInclusive};

/// The namespace of the traffic claims ConfigMap.
pub const NAMESPACE: &str = "kube-system";
/// The name of the traffic claims ConfigMap.
pub const NAME: &str = "traffic-claims";
/// The ConfigMap key that lists the owners of ports and host names. Administrators manage the other keys.
pub const CLAIMS: &str = "claims";
/// The ConfigMap key that lists the namespaces whose Services may use [`INGRESS_PORTS`].
pub const INGRESS_NAMESPACES: &str = "ingress-port-namespaces";
/// The ConfigMap key that lists shared host names, which have no owner.
pub const SHARED_HOSTS: &str = "shared-hosts";

/// The HTTP and HTTPS ports on which nodes serve Ingress traffic.
pub const INGRESS_PORTS: [i32; 2] = [80, 443];
/// The ports that the API server allocates as node ports.
pub const NODE_PORTS: RangeInclusive<i32> = 30_000..=32_767;
/// Maximum number of external IP and port pairs per Service. Each pair adds a rule on every node.
pub const EXTERNAL_PORTS_MAX: usize = 4096;

/// Returns the purpose for which a port is reserved on nodes, if any.
pub fn reserved_purpose(protocol: &str, port: i32) -> Option<&'static str> {
    let purpose = crate::listeners::find(protocol, port).map(|listener| listener.purpose);
    purpose.or(NODE_PORTS.contains(&port).then_some("node ports"))
}

/// Whether the nodes serve Ingresses on a port.
pub fn is_ingress_port(protocol: &str, port: i32) -> bool {
    protocol == "TCP" && INGRESS_PORTS.contains(&port)
}

/// Returns the claim key for a port on all node addresses.
pub fn node_port(protocol: &str, port: i32) -> String {
    format!("{protocol}/{port}")
}

/// Returns the claim key for a port on a single address.
pub fn address_port(address: IpAddr, protocol: &str, port: i32) -> String {
    format!("{address} {protocol}/{port}")
}

/// Splits a list separated by commas or whitespace.
pub fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(|c: char| c == ',' || c.is_whitespace()).filter(|entry| !entry.is_empty())
}

/// The owner of a claimed port or host name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The namespace.
    pub namespace: String,
    /// The kind of the object that claimed the port or host name.
    pub kind: String,
    /// The object's name, or empty if the whole namespace holds the claim.
    pub name: String,
}

impl Holder {
    /// Creates a holder.
    pub fn new(namespace: &str, kind: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), kind: kind.to_owned(), name: name.to_owned() }
    }

    /// Creates the holder for a Service.
    pub fn service(namespace: &str, name: &str) -> Self {
        Self::new(namespace, "Service", name)
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.namespace, self.kind, self.name)
    }
}

/// Maps each claimed port or host name to its owner.
pub type Table = BTreeMap<String, Holder>;

/// Parses the table of port and host name owners, skipping malformed lines.
pub fn parse(text: &str) -> Table {
    let read = |line: &str| {
        let (claim, holder) = line.trim().rsplit_once(' ')?;
        let mut parts = holder.splitn(3, '/');
        let mut next = || parts.next().unwrap_or_default();
        Some((claim.to_owned(), Holder::new(next(), next(), next())))
    };
    text.lines().filter_map(read).collect()
}

/// Serializes a table.
pub fn render(table: &Table) -> String {
    table.iter().map(|(claim, holder)| [claim, " ", &holder.to_string(), "\n"].concat()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_round_trips() {
        let table = Table::from([
            (node_port("TCP", 8080), Holder::service("shop", "web")),
            (address_port([0xfd00_u16, 0, 0, 0, 0, 0, 0, 1].into(), "UDP", 53), Holder::service("a", "b")),
            ("host a.io".to_owned(), Holder::new("shop", "Ingress", "")),
        ]);
        assert_eq!(parse(&format!("nonsense\n\n{}", render(&table))), table);
        assert_eq!(parse("host a.io shop")["host a.io"], Holder::new("shop", "", ""));
    }
}
