//! The table that says who owns a port of the nodes, an external address with a port, or a host.
//!
//! It is one ConfigMap, which tenants cannot write. A controller enters each claim when it first appears and removes it
//! when no object of its holder makes it any more, so the first keeps it however old the objects of others are. The
//! service proxy and the ingress proxy of each node follow it. A line is a claim, a space, and its holder:
//!
//! ```text
//!   TCP/8080 shop/Service/web                 this port at the addresses of all nodes
//!   203.0.113.7 TCP/80 shop/Service/web       this port at one address
//!   host shop.example.com shop/Ingress/       the host belongs to the whole namespace
//! ```

use std::{collections::BTreeMap, fmt, net::IpAddr, ops::RangeInclusive};

/// The namespace of the ConfigMap.
pub const NAMESPACE: &str = "kube-system";
/// Its name.
pub const NAME: &str = "traffic-claims";
/// The key that has the table. The other keys are the administrator's.
pub const CLAIMS: &str = "claims";
/// The key that lists the namespaces whose Services may take [`INGRESS_PORTS`].
pub const INGRESS_NAMESPACES: &str = "ingress-port-namespaces";
/// The key that lists the hosts that belong to nobody.
pub const SHARED_HOSTS: &str = "shared-hosts";

/// The TCP ports on which the nodes serve Ingresses, without and with TLS.
pub const INGRESS_PORTS: [i32; 2] = [80, 443];
/// The ports that the API server allocates as node ports.
pub const NODE_PORTS: RangeInclusive<i32> = 30_000..=32_767;
/// Pairs of an external IP and a port that one Service may have. Each is a rule on every node.
pub const EXTERNAL_PORTS_MAX: usize = 4096;

/// What the nodes themselves use a port for, if they do.
pub fn reserved(protocol: &str, port: i32) -> Option<&'static str> {
    let purpose = crate::listeners::find(protocol, port).map(|listener| listener.purpose);
    purpose.or(NODE_PORTS.contains(&port).then_some("node ports"))
}

/// Whether the nodes serve Ingresses on a port.
pub fn is_ingress_port(protocol: &str, port: i32) -> bool {
    protocol == "TCP" && INGRESS_PORTS.contains(&port)
}

/// The claim to a port at the addresses of all nodes.
pub fn node_port(protocol: &str, port: i32) -> String {
    format!("{protocol}/{port}")
}

/// The claim to a port at one address.
pub fn address_port(address: IpAddr, protocol: &str, port: i32) -> String {
    format!("{address} {protocol}/{port}")
}

/// The entries of a list that an administrator wrote, with commas or white space between them.
pub fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(|c: char| c == ',' || c.is_whitespace()).filter(|entry| !entry.is_empty())
}

/// Who holds a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The namespace.
    pub namespace: String,
    /// The kind of object that made the claim.
    pub kind: String,
    /// Its name; empty if the claim is that of the whole namespace.
    pub name: String,
}

impl Holder {
    /// From its parts.
    pub fn new(namespace: &str, kind: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), kind: kind.to_owned(), name: name.to_owned() }
    }

    /// A Service.
    pub fn service(namespace: &str, name: &str) -> Self {
        Self::new(namespace, "Service", name)
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.namespace, self.kind, self.name)
    }
}

/// The holder of each claim.
pub type Table = BTreeMap<String, Holder>;

/// Reads a table. A line that is no claim is left out.
pub fn parse(text: &str) -> Table {
    let read = |line: &str| {
        let (claim, holder) = line.trim().rsplit_once(' ')?;
        let mut parts = holder.splitn(3, '/');
        let mut next = || parts.next().unwrap_or_default();
        Some((claim.to_owned(), Holder::new(next(), next(), next())))
    };
    text.lines().filter_map(read).collect()
}

/// Writes a table.
pub fn render(table: &Table) -> String {
    table.iter().map(|(claim, holder)| [claim, " ", &holder.to_string(), "\n"].concat()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_read_as_it_was_written() {
        let table = Table::from([
            (node_port("TCP", 8080), Holder::service("shop", "web")),
            (address_port([0xfd00_u16, 0, 0, 0, 0, 0, 0, 1].into(), "UDP", 53), Holder::service("a", "b")),
            ("host a.io".to_owned(), Holder::new("shop", "Ingress", "")),
        ]);
        assert_eq!(parse(&format!("nonsense\n\n{}", render(&table))), table);
        assert_eq!(parse("host a.io shop")["host a.io"], Holder::new("shop", "", ""));
    }
}
