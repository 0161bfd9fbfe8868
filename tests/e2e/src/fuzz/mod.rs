//! Fuzzes a running server with its controllers, scheduler, routes and a simulated node (invariant C11).
//!
//! A round creates the objects of `corpus.yaml`, changes them at random through every resource and
//! subresource, checks the cluster, and deletes them. Accepted changes accumulate. A round's seed determines
//! its changes, but not their timing relative to the controllers.

mod checks;
mod corpus;
mod hostile;
mod mutate;
mod rest;
mod round;
mod upstream;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    path::PathBuf,
    time::Instant,
};

use anyhow::{Context as _, ensure};
use clap::Parser;
use harness::{Cluster, wait_for};
use serde_json::Value;

use self::{
    checks::Processes,
    mutate::Dictionary,
    rest::{Client, Resource},
    round::Round,
    upstream::Upstream,
};

/// Sends generated objects of every kind to a real cluster, which must survive them. Set `KONTIKI` to test
/// another binary.
#[derive(Parser)]
pub struct Arguments {
    /// The seed of the first round. Each further round adds one.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Start further rounds for this long.
    #[arg(long, default_value_t = 0)]
    minutes: u64,
    /// Number of changes per round.
    #[arg(long, default_value_t = 1000)]
    steps: usize,
    /// Change only these kinds [default: all]
    #[arg(long, value_delimiter = ',')]
    kinds: Vec<String>,
    /// Also send accepted requests to this kube-apiserver binary, and list those that it rejects. Needs etcd.
    #[arg(long)]
    kube_apiserver: Option<PathBuf>,
}

/// The cluster under test and the material for its inputs.
struct Target {
    client: Client,
    corpus: Vec<Value>,
    dictionary: Dictionary,
    resources: Vec<Resource>,
}

/// The observations of all rounds.
struct Observer {
    processes: Processes,
    upstream: Option<Upstream>,
    /// One line for each generated request.
    journal: File,
    /// The numbers of accepted and sent requests, by resource.
    counts: BTreeMap<String, (usize, usize)>,
    findings: BTreeSet<String>,
}

/// Runs the fuzzer. Returns an error if it has findings.
pub fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let mut cluster = Cluster::up_with(1, 0, &["--simulated-nodes", "1"])?;
    let target = Target::new(&cluster)?;
    let mut observer = Observer {
        processes: Processes::of(&cluster)?,
        upstream: arguments
            .kube_apiserver
            .as_ref()
            .map(|path| Upstream::start(path, &cluster))
            .transpose()?,
        journal: File::create(cluster.dir().join("requests.log"))?,
        counts: BTreeMap::new(),
        findings: BTreeSet::new(),
    };
    let begin = Instant::now();
    for seed in arguments.seed.. {
        let can_continue = Round::run(&target, &mut observer, arguments, seed)?;
        println!("seed {seed} finished after {:.0?}", begin.elapsed());
        if !can_continue || begin.elapsed().as_secs() / 60 >= arguments.minutes {
            break;
        }
    }
    for (resource, (accepted, sent)) in &observer.counts {
        println!("{accepted:>6} of {sent:>6} accepted: {resource}");
    }
    let findings = observer.findings.len();
    cluster.shows_logs = false;
    cluster.keep_dir(findings > 0);
    ensure!(
        findings == 0,
        "{findings} findings; repeat one with its --seed, or see the logs in {}",
        cluster.dir().display()
    );
    Ok(())
}

impl Target {
    fn new(cluster: &Cluster) -> anyhow::Result<Self> {
        let credentials = cluster.credentials()?;
        let (client, corpus) = (Client::new(&credentials.server, &credentials)?, corpus::load(&credentials)?);
        let definitions = corpus::definitions(&corpus);
        for definition in definitions.values() {
            client.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)?;
        }
        let mut resources = wait_for("the custom resources are served", || {
            let resources = client.discover()?;
            for (name, definition) in &definitions {
                ensure!(
                    resources.iter().any(|one| definition["spec"]["names"]["kind"] == one.kind.kind),
                    "{name}"
                );
            }
            Ok(resources)
        })?;
        // Subresources such as `exec` and `proxy` take options instead of an object.
        resources.retain(|one| {
            (one.allows("create") || one.allows("update")) && !one.kind.kind.ends_with("Options")
        });
        for resource in resources.iter().filter(|resource| resource.subresource.is_empty()) {
            corpus
                .iter()
                .find(|object| resource.serves(object))
                .with_context(|| format!("corpus.yaml lacks {resource}"))?;
        }
        Ok(Self { client, dictionary: Dictionary::new(&corpus), corpus, resources })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_survives_generated_objects_of_every_kind() -> anyhow::Result<()> {
        run(&Arguments::try_parse_from(["fuzz", "--seed", "1", "--steps", "50"])?)
    }
}
