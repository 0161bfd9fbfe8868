//! Detects resources that pods and Services leak on nodes, and process growth.

use std::{collections::BTreeSet, fs, net::Ipv4Addr, path::Path};

use harness::process::{memory_kib, run};

use crate::cluster_faults::{
    cluster::{Cluster, Member, below, command_line, entries},
    limits,
};

/// Lists the resources on the nodes, one per line. Once all pods and Services are deleted, there must be no
/// new entries.
pub fn residue(cluster: &Cluster) -> anyhow::Result<BTreeSet<String>> {
    let (mounts, mut all) = (fs::read_to_string("/proc/thread-self/mounts")?, BTreeSet::new());
    for agent in &cluster.plan.agents {
        let mut add =
            |kind: &str, what: &str| all.insert(format!("{kind} on {}: {}", agent.name, what.trim()));
        let inside = |command: &str| run(&format!("nsenter --net=/run/netns/{} {command}", agent.namespace));
        for point in mounts.lines().filter_map(|line| line.split(' ').nth(1)) {
            if Path::new(point).starts_with(&agent.home) {
                add("mount", point);
            }
        }
        for link in inside("ip -br link")?.lines() {
            add("link", link.split(['@', ' ']).next().unwrap_or_default());
        }
        for route in inside("ip route")?.lines() {
            add("route", route.split(" proto ").next().unwrap_or_default());
        }
        for rule in rules(&inside("nft --stateless list ruleset")?) {
            add("nftables", &rule);
        }
        for pid in agent.processes() {
            add("process", &command_line(pid).into_iter().skip(1).collect::<Vec<_>>().join(" "));
        }
        for group in cluster.plan.cgroups(agent).iter().flat_map(|root| below(root)) {
            if is_of_pod(&group) {
                add("cgroup", &group.to_string_lossy());
            }
        }
        let mut dirs = vec![agent.home.join("data")];
        while let Some(dir) = dirs.pop() {
            for path in entries(&dir) {
                if is_of_pod(&path) {
                    add("file", &path.to_string_lossy());
                } else if !RETAINED_DIRS.iter().any(|name| path.ends_with(name)) {
                    dirs.push(path);
                }
            }
        }
    }
    Ok(all)
}

/// The node directories whose contents are meant to outlive pods. Each has its own size limit.
const RETAINED_DIRS: [&str; 2] = ["images", "kept-logs"];

/// Whether the file name contains a UID or a sandbox or container ID, or is an IP address.
fn is_of_pod(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut runs = name.split(|c: char| !c.is_ascii_hexdigit());
    runs.any(|digits| digits.len() >= 12) || name.parse::<Ipv4Addr>().is_ok()
}

/// Lists the tables, addresses and node ports in an nftables ruleset, and each rule, numbered to tell
/// duplicates apart. Omits the endpoint selection chains, which all Services share and which are never
/// removed.
fn rules(ruleset: &str) -> Vec<String> {
    let (mut found, mut chain) = (Vec::new(), None);
    for line in ruleset.lines().map(str::trim) {
        if line == "}" {
            chain = None;
        } else if line.starts_with("table ") {
            found.push(line.to_owned());
        } else if let Some(name) = line.strip_prefix("chain ") {
            chain = Some(name);
        } else if let Some(chain) = chain {
            let rule = format!("{chain} {line}");
            if !chain.contains("pick-") {
                found.push(format!(
                    "{rule} #{}",
                    found.iter().filter(|other| other.starts_with(&rule)).count()
                ));
            }
        } else {
            let is_node_port =
                |word: &str| word.parse().is_ok_and(|port: u16| (30_000..32_768).contains(&port));
            let words =
                line.split([' ', ',']).filter(|word| word.parse::<Ipv4Addr>().is_ok() || is_node_port(word));
            found.extend(words.map(str::to_owned));
        }
    }
    found
}

/// The resource usage of a process.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub descriptors: u64,
    pub memory_mib: u64,
}

impl Usage {
    pub fn of(member: &Member) -> Self {
        let Some(pid) = member.pid() else { return Self::default() };
        let dir = Path::new("/proc").join(pid.as_raw_nonzero().to_string());
        Self {
            descriptors: entries(&dir.join("fd")).len() as u64,
            memory_mib: memory_kib(pid.as_raw_nonzero(), "RssAnon").unwrap_or_default() / 1024,
        }
    }

    pub fn has_outgrown(self, before: Self, is_server: bool, descriptors_max: u64) -> bool {
        let memory_mib_max =
            if is_server { limits::SERVER_GROWTH_MIB_MAX } else { limits::AGENT_GROWTH_MIB_MAX };
        self.descriptors > before.descriptors + descriptors_max
            || self.memory_mib > before.memory_mib + memory_mib_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_element_and_a_repeated_rule_are_new_and_a_shared_chain_is_not() {
        let new = |more: &str| {
            let base = "table ip t {\nchain out {\njump services\n";
            let before = rules(&format!("{base}}}\n}}"));
            rules(&format!("{base}{more}}}\n}}")).iter().filter(|rule| !before.contains(rule)).count()
        };
        assert_eq!(new("jump services\n"), 1);
        assert_eq!(new("}\nmap m {\nelements = { 10.96.0.7 . tcp . 80 : drop,\ntcp . 30001 : drop }\n"), 2);
        assert_eq!(new("}\nchain pick-3 {\ndnat\n"), 0);
    }

    #[test]
    fn pod_paths_are_distinguished_from_permanent_ones() {
        let names =
            ["pod49b306d6-cf32-432b-95f4-935b2793976a", "d33833411ecb40b1.sock", "10.244.1.2", "besteffort"];
        assert_eq!(names.map(|name| is_of_pod(Path::new(name))), [true, true, true, false]);
    }

    #[test]
    fn growth_of_either_kind_is_found() {
        let grown = |descriptors, memory_mib| {
            Usage { descriptors, memory_mib }.has_outgrown(Usage::default(), false, 10)
        };
        assert_eq!([grown(10, 10), grown(11, 10), grown(10, 500)], [false, true, true]);
    }
}
