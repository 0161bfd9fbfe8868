//! Translates the cluster's network policies into rules for one node's pods. Performs no I/O.
//!
//! Policies are additive: a pod that no policy selects is not isolated, and a selected pod permits whatever
//! any of its policies allows. A policy that exceeds its namespace's [`Budget`] fails closed: it isolates its
//! pods and allows nothing.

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
    spec::{Policy, PolicyRule, name},
};

/// The pods that have addresses, by namespace.
type Pods<'a> = BTreeMap<&'a str, Vec<&'a Pod>>;

/// Computes the rules for the pods on a node.
pub fn plan(cluster: &Cluster, node: &str) -> RuleSet {
    if !cluster.has_policies() {
        return RuleSet::default();
    }
    let pods = cluster.addressed_pods(node);
    let mut gateways = cluster.gateways(node);
    // A plugin with its own IPAM may have given the address to a pod.
    gateways.retain(|(_, gateway)| !pods.values().flatten().any(|pod| pod.addresses.contains(gateway)));
    let mut plan =
        RuleSet { is_enforced: true, proxy_ports: cluster.proxy_ports().clone(), ..RuleSet::default() };
    for (namespace, all) in &pods {
        let local: Vec<&Pod> = all.iter().copied().filter(|pod| pod.node == node).collect();
        plan.pods.extend(local.iter().flat_map(|pod| &pod.addresses));
        if !local.is_empty() {
            let (budget, sets) = (Budget::default(), BTreeMap::new());
            Namespace { name: namespace, cluster, pods: &pods, gateways: &gateways, budget, sets }
                .plan(&local, &mut plan);
        }
    }
    plan
}

/// Pods that get the same rules.
struct Group<'a> {
    pods: Vec<&'a Pod>,
    /// The indexes of the policies that select these pods.
    policies: BTreeSet<usize>,
    rules: BTreeMap<Direction, BTreeSet<Rule>>,
}

/// The planning state of one namespace.
struct Namespace<'a> {
    name: &'a str,
    cluster: &'a Cluster,
    pods: &'a Pods<'a>,
    /// This node's [`Cluster::gateways`].
    gateways: &'a [(IpAddr, IpAddr)],
    budget: Budget,
    /// All nftables sets generated for the namespace, including those of policies that were later skipped for
    /// exceeding a limit.
    sets: BTreeMap<String, Set>,
}

impl<'a> Namespace<'a> {
    fn plan(mut self, local: &[&'a Pod], plan: &mut RuleSet) {
        let mut policies: Vec<(&ObjectKey, &Policy)> = self.cluster.policies_in(self.name).collect();
        // Plan small policies first, so that if the budget runs out, it is the large policies that are
        // skipped.
        policies.sort_by_key(|(_, policy)| policy.size);
        let mut groups = self.group(local, &policies).unwrap_or_else(|why| {
            // The namespace hit its policy cost limit before the pod selectors were evaluated, so fail closed
            // and isolate all of its local pods.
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

    /// Groups pods by their selecting policies and named ports. Each group starts with no allow rules.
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

    /// Adds a policy's allow rules to the groups that it selects. Adds none if the budget is exceeded.
    fn allow(&mut self, policy: &Policy, subjects: &mut [&mut Group<'_>]) -> Result<(), Exceeded> {
        let mut allowed = Vec::new();
        for (direction, policy_rules) in &policy.directions {
            for policy_rule in policy_rules {
                self.budget.spend(Exceeded::Steps, subjects.len())?;
                let peers = self.peers(policy_rule)?;
                let numbers = self.numbers(policy_rule)?;
                // Named ports refer to the destination pod.
                let listeners = match direction {
                    Direction::Egress => self.listeners(policy_rule)?,
                    Direction::Ingress => Vec::new(),
                };
                for (at, group) in subjects.iter().enumerate() {
                    let mut ports = numbers.clone();
                    if *direction == Direction::Ingress {
                        let named = self.named_ports(policy_rule, group.pods[0])?;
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

    /// Returns the names of the sets that hold a rule's peers. `None` matches any peer.
    fn peers(&mut self, policy_rule: &PolicyRule) -> Result<Vec<Option<String>>, Exceeded> {
        if policy_rule.matches_any_peer {
            return Ok(vec![None]);
        }
        let mut pods = self.selected(policy_rule)?;
        if policy_rule.blocks.iter().next().is_some() {
            // Allowing a node also allows its ingress proxy, as with a host-network ingress controller.
            let proxies = self.cluster.proxies();
            self.budget.spend(Exceeded::Steps, proxies.len())?;
            pods.extend(
                proxies
                    .iter()
                    .chain(self.gateways)
                    .filter(|(node, _)| policy_rule.blocks.contains(*node))
                    .map(|(_, proxy)| *proxy),
            );
            pods.extend(self.cluster.dns_in(&policy_rule.blocks));
        }
        let pods = pods.into_iter().map(Element::Address);
        let blocks = policy_rule.blocks.iter().map(|(first, last)| Element::Range(first, last));
        Ok(self.keep(&policy_rule.peers_name, pods.chain(blocks))?.into_iter().map(Some).collect())
    }

    /// Returns the addresses of the pods that match a rule's selectors.
    fn selected(&mut self, policy_rule: &PolicyRule) -> Result<BTreeSet<IpAddr>, Exceeded> {
        let mut addresses = BTreeSet::new();
        for (namespaces, selector) in &policy_rule.selectors {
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

    /// Returns a rule's numeric ports. Multiple ranges of one protocol become a set, which needs a single
    /// lookup.
    fn numbers(&mut self, policy_rule: &PolicyRule) -> Result<Vec<Ports>, Exceeded> {
        let mut ports = Vec::from_iter(policy_rule.matches_any_port.then_some(Ports::Any));
        for (protocol, ranges) in &policy_rule.numbers {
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

    /// Resolves a rule's named ports for a pod.
    fn named_ports(&mut self, policy_rule: &PolicyRule, pod: &Pod) -> Result<Vec<(Protocol, u16)>, Exceeded> {
        if policy_rule.names.is_empty() {
            return Ok(Vec::new());
        }
        self.budget.spend(Exceeded::Steps, 1 + pod.ports.len())?;
        let named = pod.ports.iter().filter(|(name, protocol, _)| {
            policy_rule.names.get(protocol).is_some_and(|names| names.contains(name))
        });
        Ok(named.map(|(_, protocol, port)| (*protocol, *port)).collect())
    }

    /// Builds sets of the peer endpoints that match a rule's named ports, and returns their names.
    fn listeners(&mut self, policy_rule: &PolicyRule) -> Result<Vec<String>, Exceeded> {
        if policy_rule.names.is_empty() {
            return Ok(Vec::new());
        }
        self.budget.spend(Exceeded::Steps, policy_rule.names.values().map(BTreeSet::len).sum())?;
        let selected = self.selected(policy_rule)?;
        let is_peer = |address: &&IpAddr| {
            policy_rule.matches_any_peer
                || selected.contains(*address)
                || policy_rule.blocks.contains(**address)
        };
        let (pods, mut elements) = (self.pods, Vec::new());
        for pod in pods.values().flatten() {
            for (protocol, port) in self.named_ports(policy_rule, pod)? {
                let addresses = pod.addresses.iter().filter(is_peer);
                elements.extend(addresses.map(|address| Element::Endpoint(*address, protocol, port)));
            }
        }
        self.keep(&name("", &(&policy_rule.peers_name, &policy_rule.names)), elements.into_iter())
    }

    /// Stores elements in one nftables set per element type, and returns the set names. Every use of a set
    /// counts toward the namespace's limits.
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
