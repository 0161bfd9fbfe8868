//! Decides which rules the policies of the cluster mean for the pods of one node. Pure.
//!
//! Policies add up: a pod that none selects is open, and one that some select lets through what at least one of them allows.
//! So a policy that does not fit into the [`Budget`] of its namespace fails closed: it isolates its pods and allows nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use client::ObjectKey;

use super::{
    budget::{Budget, Exceeded},
    cluster::Cluster,
    facts::Pod,
    rules::{Chain, Direction, Element, Family, Kind, Ports, Protocol, Rule, RuleSet, Set},
    spec::{Opening, Policy, name},
};

/// The pods that have addresses, by namespace.
type Pods<'a> = BTreeMap<&'a str, Vec<&'a Pod>>;

/// The rules for the pods of a node.
pub fn plan(cluster: &Cluster, node: &str) -> RuleSet {
    if !cluster.has_policies() {
        return RuleSet::default();
    }
    let pods = cluster.addressed_pods(node);
    let mut plan =
        RuleSet { is_enforced: true, proxy_ports: cluster.proxy_ports().clone(), ..RuleSet::default() };
    for (namespace, all) in &pods {
        let local: Vec<&Pod> = all.iter().copied().filter(|pod| pod.node == node).collect();
        plan.pods.extend(local.iter().flat_map(|pod| &pod.addresses));
        if !local.is_empty() {
            let (budget, sets) = (Budget::default(), BTreeMap::new());
            Namespace { name: namespace, cluster, pods: &pods, budget, sets }.plan(&local, &mut plan);
        }
    }
    plan
}

/// Pods that get the same rules.
struct Group<'a> {
    pods: Vec<&'a Pod>,
    /// Positions of the policies that select them.
    policies: BTreeSet<usize>,
    rules: BTreeMap<Direction, BTreeSet<Rule>>,
}

/// The planning of one namespace.
struct Namespace<'a> {
    name: &'a str,
    cluster: &'a Cluster,
    pods: &'a Pods<'a>,
    budget: Budget,
    /// Also those of policies that were then left out.
    sets: BTreeMap<String, Set>,
}

impl<'a> Namespace<'a> {
    fn plan(mut self, local: &[&'a Pod], plan: &mut RuleSet) {
        let mut policies: Vec<(&ObjectKey, &Policy)> = self.cluster.policies_in(self.name).collect();
        // The small ones first, so that it is the large one that does not fit.
        policies.sort_by_key(|(_, policy)| policy.size);
        let mut groups = self.group(local, &policies).unwrap_or_else(|why| {
            // Which pods are selected is not known, so all are.
            plan.left_out
                .extend(policies.iter().map(|(key, _)| ((key.namespace.clone(), key.name.clone()), why)));
            let rules = [Direction::Ingress, Direction::Egress].map(|way| (way, BTreeSet::new())).into();
            vec![Group { pods: local.to_vec(), policies: BTreeSet::new(), rules }]
        });
        for (at, (key, policy)) in policies.iter().enumerate() {
            let mut subjects: Vec<_> =
                groups.iter_mut().filter(|group| group.policies.contains(&at)).collect();
            let before = self.budget;
            if !subjects.is_empty()
                && let Err(why) = self.allow(policy, &mut subjects)
            {
                self.budget.refund(before);
                plan.left_out.insert((key.namespace.clone(), key.name.clone()), why);
            }
        }
        for Group { pods, rules, .. } in groups {
            for (direction, rules) in rules {
                let used = rules.iter().flat_map(Rule::sets);
                plan.sets.extend(used.filter_map(|set| self.sets.remove_entry(set)));
                let name = name("judge", &(direction, &rules));
                let addresses = pods.iter().flat_map(|pod| &pod.addresses);
                plan.isolated.extend(addresses.map(|address| ((direction, *address), name.clone())));
                plan.chains.entry(name).or_insert(Chain { direction, rules });
            }
        }
    }

    /// Sorts pods by the policies that select them and by their named ports. Each group is isolated, and nothing is allowed yet.
    fn group(
        &mut self,
        local: &[&'a Pod],
        policies: &[(&ObjectKey, &Policy)],
    ) -> Result<Vec<Group<'a>>, Exceeded> {
        let mut alike: BTreeMap<_, Vec<&Pod>> = BTreeMap::new();
        for pod in local {
            let mut selecting = BTreeSet::new();
            for (at, (_, policy)) in policies.iter().enumerate() {
                if self.budget.matches(&policy.subjects, pod.labels.as_ref())? {
                    selecting.insert(at);
                }
            }
            alike.entry((selecting, &pod.ports)).or_default().push(pod);
        }
        let groups = alike.into_iter().map(|((selecting, _), pods)| {
            let directions = selecting.iter().flat_map(|at| policies[*at].1.directions.keys());
            let rules = directions.map(|direction| (*direction, BTreeSet::new())).collect();
            Group { pods, policies: selecting, rules }
        });
        Ok(groups.collect())
    }

    /// Adds all that a policy allows to its subjects, or nothing.
    fn allow(&mut self, policy: &Policy, subjects: &mut [&mut Group<'_>]) -> Result<(), Exceeded> {
        let mut allowed = Vec::new();
        for (direction, openings) in &policy.directions {
            for opening in openings {
                self.budget.spend(Exceeded::Steps, subjects.len())?;
                let peers = self.peers(opening)?;
                let numbers = self.numbers(opening)?;
                // A name is that of a port of the pod that is connected to.
                let listeners = match direction {
                    Direction::Egress => self.listeners(opening)?,
                    Direction::Ingress => Vec::new(),
                };
                for (at, group) in subjects.iter().enumerate() {
                    let mut ports = numbers.clone();
                    if *direction == Direction::Ingress {
                        let named = self.named_ports(opening, group.pods[0])?;
                        ports.extend(
                            named.into_iter().map(|(protocol, port)| Ports::Range(protocol, port, port)),
                        );
                    }
                    self.budget.spend(Exceeded::Rules, peers.len() * ports.len() + listeners.len())?;
                    let numbered = peers
                        .iter()
                        .flat_map(|set| ports.iter().map(move |ports| (set.clone(), ports.clone())));
                    let rules = numbered.chain(listeners.iter().map(|set| (Some(set.clone()), Ports::Any)));
                    allowed.extend(rules.map(|(set, ports)| (at, *direction, Rule { set, ports })));
                }
            }
        }
        for (at, direction, rule) in allowed {
            subjects[at].rules.entry(direction).or_default().insert(rule);
        }
        Ok(())
    }

    /// Sets with the other side; `None` is anybody.
    fn peers(&mut self, opening: &Opening) -> Result<Vec<Option<String>>, Exceeded> {
        if opening.is_for_anybody {
            return Ok(vec![None]);
        }
        let mut pods = self.selected(opening)?;
        if opening.blocks.iter().next().is_some() {
            // Who admits a node admits its ingress proxy, as with a controller on the host's network.
            let proxies = self.cluster.proxies();
            self.budget.spend(Exceeded::Steps, proxies.len())?;
            pods.extend(
                proxies.iter().filter(|(node, _)| opening.blocks.contains(*node)).map(|(_, proxy)| *proxy),
            );
            pods.extend(self.cluster.dns_in(&opening.blocks));
        }
        let pods = pods.into_iter().map(Element::Address);
        let blocks = opening.blocks.iter().map(|(first, last)| Element::Range(first, last));
        Ok(self.keep(&opening.peers_name, pods.chain(blocks))?.into_iter().map(Some).collect())
    }

    /// Addresses of the pods that the selectors of a rule choose.
    fn selected(&mut self, opening: &Opening) -> Result<BTreeSet<IpAddr>, Exceeded> {
        let mut addresses = BTreeSet::new();
        for (namespaces, selector) in &opening.selectors {
            let mut chosen = Vec::new();
            match namespaces {
                None => chosen.push(self.name),
                Some(namespaces) => {
                    for (name, labels) in self.cluster.namespaces() {
                        chosen.extend(self.budget.matches(namespaces, Some(labels))?.then_some(name));
                    }
                }
            }
            for pod in chosen.into_iter().filter_map(|namespace| self.pods.get(namespace)).flatten() {
                if self.budget.matches(selector, pod.labels.as_ref())? {
                    addresses.extend(&pod.addresses);
                }
            }
        }
        Ok(addresses)
    }

    /// The ports that a rule has by number. Several ranges of one protocol are a set, so they are one look-up.
    fn numbers(&mut self, opening: &Opening) -> Result<Vec<Ports>, Exceeded> {
        let mut ports = Vec::from_iter(opening.is_for_any_port.then_some(Ports::Any));
        for (protocol, ranges) in &opening.numbers {
            if let [(first, last)] = ranges[..] {
                ports.push(Ports::Range(*protocol, first, last));
                continue;
            }
            self.budget.spend(Exceeded::Steps, ranges.len())?;
            let elements = ranges.iter().map(|(first, last)| Element::Ports(*first, *last));
            let sets = self.keep(&name("", ranges), elements)?;
            ports.extend(sets.into_iter().map(|set| Ports::Set(*protocol, set)));
        }
        Ok(ports)
    }

    /// The ports of a pod that a rule has by name.
    fn named_ports(&mut self, opening: &Opening, pod: &Pod) -> Result<Vec<(Protocol, u16)>, Exceeded> {
        if opening.names.is_empty() {
            return Ok(Vec::new());
        }
        self.budget.spend(Exceeded::Steps, 1 + pod.ports.len())?;
        let named = pod.ports.iter().filter(|(name, protocol, _)| {
            opening.names.get(protocol).is_some_and(|names| names.contains(name))
        });
        Ok(named.map(|(_, protocol, port)| (*protocol, *port)).collect())
    }

    /// Sets of where the peers of a rule listen on the ports that it has by name.
    fn listeners(&mut self, opening: &Opening) -> Result<Vec<String>, Exceeded> {
        if opening.names.is_empty() {
            return Ok(Vec::new());
        }
        self.budget.spend(Exceeded::Steps, opening.names.values().map(BTreeSet::len).sum())?;
        let selected = self.selected(opening)?;
        let is_peer = |address: &&IpAddr| {
            opening.is_for_anybody || selected.contains(*address) || opening.blocks.contains(**address)
        };
        let (pods, mut elements) = (self.pods, Vec::new());
        for pod in pods.values().flatten() {
            for (protocol, port) in self.named_ports(opening, pod)? {
                let addresses = pod.addresses.iter().filter(is_peer);
                elements.extend(addresses.map(|address| Element::Endpoint(*address, protocol, port)));
            }
        }
        self.keep(&name("", &(&opening.peers_name, &opening.names)), elements.into_iter())
    }

    /// Puts elements into sets by kind; names of those sets. Each use of a set is paid for.
    fn keep(
        &mut self,
        selection: &str,
        elements: impl Iterator<Item = Element>,
    ) -> Result<Vec<String>, Exceeded> {
        let mut sorted: BTreeMap<Kind, BTreeSet<Element>> = BTreeMap::new();
        for element in elements {
            let (kind, cost) = match element {
                Element::Address(address) => (Kind::Addresses(Family::of(address)), Exceeded::Addresses),
                Element::Endpoint(address, _, _) => {
                    (Kind::Endpoints(Family::of(address)), Exceeded::Addresses)
                }
                Element::Range(first, _) => (Kind::Ranges(Family::of(first)), Exceeded::Ranges),
                Element::Ports(..) => (Kind::Ports, Exceeded::Ranges),
            };
            self.budget.spend(Exceeded::Steps, 1)?;
            self.budget.spend(cost, 1)?;
            sorted.entry(kind).or_default().insert(element);
        }
        self.budget.spend(Exceeded::Rules, sorted.len())?;
        let mut names = Vec::with_capacity(sorted.len());
        for (kind, elements) in sorted {
            let name = name(if kind == Kind::Ports { "ports" } else { "peers" }, &(kind, selection));
            self.sets.insert(name.clone(), Set { kind, elements });
            names.push(name);
        }
        Ok(names)
    }
}
