//! A bridge with one network namespace per member. Members can be partitioned from each other while clients
//! on the bridge still reach them.

use std::net::Ipv4Addr;
use std::process::Command;

use harness::{Bridge, process::output};

/// The client port of every member.
pub const CLIENT_PORT: u16 = 2379;
/// The peer port of every member.
pub const PEER_PORT: u16 = 2380;

/// The direction of peer traffic to drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// Packets that the member receives.
    Incoming,
    /// Packets that the member sends.
    Outgoing,
    /// Both directions.
    Both,
}

/// The members' network, removed on drop.
pub struct Network(Bridge);

impl Network {
    /// Creates the bridge and the namespaces. Requires root.
    pub fn new(members: usize) -> anyhow::Result<Self> {
        let mut bridge = Bridge::new()?;
        (0..members).try_for_each(|at| bridge.add(&format!("m{at}"), at as u8 + 1))?;
        Ok(Self(bridge))
    }

    /// The address of a member, or of the bridge.
    pub fn address(&self, member: Option<usize>) -> Ipv4Addr {
        member.map_or(Bridge::GATEWAY, |at| Bridge::address(at as u8 + 1))
    }

    /// A command that runs inside a member's namespace.
    pub fn command(&self, member: usize, program: &std::path::Path) -> Command {
        Bridge::command(&self.0.hosts()[member], program)
    }

    /// Drops packets between a member and the others from now on.
    pub fn cut(&self, member: usize, cut: Cut) -> anyhow::Result<()> {
        let hooks: &[&str] = match cut {
            Cut::Incoming => &["input"],
            Cut::Outgoing => &["output"],
            Cut::Both => &["input", "output"],
        };
        let rules = format!("tcp dport {PEER_PORT} drop; tcp sport {PEER_PORT} drop;");
        let chain = |hook: &&str| format!("chain {hook} {{ type filter hook {hook} priority 0; {rules} }}\n");
        let chains: String = hooks.iter().map(chain).collect();
        self.nft(member, &format!("flush ruleset\ntable inet cut {{\n{chains}}}\n"))
    }

    /// Lets all packets through again.
    pub fn heal(&self, member: usize) -> anyhow::Result<()> {
        self.nft(member, "flush ruleset\n")
    }

    fn nft(&self, member: usize, rules: &str) -> anyhow::Result<()> {
        output(self.command(member, "nft".as_ref()).arg(rules)).map(drop)
    }
}
