//! Checks of the clock and of image registries.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use client::error::chain;
use http::Uri;
use jiff::{Timestamp, fmt::rfc2822::DateTimeParser};
use serde::Deserialize;

use super::{
    Fault, Finding, Skip, Subject, Verdict,
    probe::{self, TARGETS_MAX},
};
use crate::status::{Server, State};

/// Maximum clock skew relative to a server, in seconds. The `Date` header has a resolution of one second.
const SKEW_MAX_S: i64 = 5;
/// The default registry for unqualified image names.
const DOCKER_HUB: &str = "registry-1.docker.io";

pub(super) fn clock(subject: &Subject) -> Result<Verdict, Skip> {
    let status = subject.status()?;
    let mut servers: Vec<&Server> = status.servers.iter().collect();
    servers.retain(|server| !matches!(server.state, State::Unreachable(_)));
    let skews = probe::each(&servers, |server| {
        let (address, before) = (&server.address, Timestamp::now().as_second());
        let response = probe::get(&format!("https://{address}").parse::<Uri>().ok()?, "/livez").ok()?;
        let theirs = DateTimeParser::new().parse_timestamp(response.headers.get("date")?.as_bytes()).ok()?;
        Some((
            skew(before, theirs.as_second(), Timestamp::now().as_second()),
            status.name_of(server).to_owned(),
        ))
    });
    let skews: Vec<(i64, String)> = skews.into_iter().flatten().collect();
    let worst = skews.iter().map(|(skew, _)| skew.abs()).max().ok_or(Skip::NoServerTime)?;
    Ok(Verdict::new(format!("within {} s of the servers", worst + 1), wrong_clocks(subject, &skews)))
}

/// Blames this machine if it differs from most servers, and otherwise the servers that differ from it.
fn wrong_clocks(subject: &Subject, skews: &[(i64, String)]) -> Vec<Finding> {
    const REMEDY: &str = "timedatectl set-ntp true   # on both; Kontiki then recovers within a minute";
    let wrong: Vec<&(i64, String)> = skews.iter().filter(|(skew, _)| skew.abs() > SKEW_MAX_S).collect();
    let by = |skew: i64| format!("{} s {}", skew.abs(), if skew > 0 { "ahead of" } else { "behind" });
    if 2 * wrong.len() > skews.len() {
        let (skew, name) = wrong[0];
        let problem = format!("This machine's clock is {} that of the server {name}", by(*skew));
        return vec![Finding::new(problem, REMEDY).of(Fault::Clock)];
    }
    let of_server = |(skew, name): &(i64, String)| {
        let problem = format!("The clock of the server {name} is {} this machine's", by(-skew));
        Finding::new(problem, REMEDY).of(Fault::Clock).on(subject.other(name))
    };
    wrong.into_iter().map(of_server).collect()
}

/// Returns a lower bound on the clock skew, positive if the local clock is ahead. The remote clock was read
/// between `before` and `after`, so response latency does not count as skew.
fn skew(before: i64, theirs: i64, after: i64) -> i64 {
    theirs.min(after).max(before) - theirs
}

/// The subset of registries.yaml that the registry check reads.
#[derive(Deserialize)]
struct Mirrors {
    mirrors: Option<BTreeMap<String, Option<Mirror>>>,
}

#[derive(Deserialize)]
struct Mirror {
    endpoint: Option<Vec<String>>,
}

/// The registries file that the agent reads.
pub(super) fn registries_file(node: &node::Options) -> Option<PathBuf> {
    let usual = ["/etc/kontiki/registries.yaml", "/etc/rancher/k3s/registries.yaml"].map(PathBuf::from);
    node.private_registry.iter().cloned().chain(usual).find(|file| file.exists())
}

/// Checks that configured mirrors respond. An unreachable Docker Hub is not a finding, because the cluster
/// may be air-gapped.
pub(super) fn registry(subject: &Subject) -> Result<Verdict, Skip> {
    let node = subject.node()?;
    if node.container_runtime_endpoint.is_some() {
        return Err(Skip::ExternalPulls);
    }
    let (mut mirrors, mut remedy) = (BTreeSet::new(), String::new());
    if let Some(file) = registries_file(node) {
        remedy = format!("sudoedit {}", file.display());
        if runtime::image::registries::File::new(vec![file.clone()]).read().is_err() {
            return Ok(Verdict::new(
                "",
                [Finding::new(format!("The file {} is not valid", file.display()), remedy)],
            ));
        }
        let parsed = api::yaml::from_str::<Option<Mirrors>>(&fs::read_to_string(&file).unwrap_or_default());
        let listed = parsed.ok().flatten().and_then(|file| file.mirrors).unwrap_or_default();
        mirrors.extend(listed.into_values().flatten().flat_map(|mirror| mirror.endpoint.unwrap_or_default()));
    }
    let proxies: Vec<Uri> =
        node.https_proxy.iter().chain(&node.http_proxy).filter_map(|text| url(text, "http")).collect();
    if let Some(proxy) = proxies.first() {
        let (name, remedy) = (host(proxy), "kontiki install --https-proxy URL --http-proxy URL");
        let silent = probe::get(proxy, "/").err().map(|why| {
            Finding::new(format!("The proxy {name} does not respond: {}", chain(&why)), remedy)
                .of(Fault::Registry)
        });
        return Ok(Verdict::new(
            format!("the proxy {name} responds; registries behind it were not checked"),
            silent,
        ));
    }
    let fetch = |registry: &Uri| match probe::get(registry, "/v2/")?.status {
        status if status.is_server_error() => Err(probe::Error::Status(status)),
        _ => Ok(()),
    };
    let mirrors: Vec<Uri> = mirrors.iter().filter_map(|text| url(text, "https")).take(TARGETS_MAX).collect();
    if mirrors.is_empty() {
        fetch(&Uri::from_static(DOCKER_HUB)).map_err(Skip::Offline)?;
        return Ok(Verdict::new("Docker Hub is reachable", None));
    }
    let findings = mirrors.iter().zip(probe::each(&mirrors, fetch)).filter_map(|(mirror, response)| {
        let problem = format!(
            "The registry {} is unavailable ({}): start it, or configure another",
            host(mirror),
            chain(&response.err()?)
        );
        Some(Finding::new(problem, remedy.as_str()).of(Fault::Registry))
    });
    Ok(Verdict::new(format!("reached {}", mirrors.iter().map(host).collect::<Vec<_>>().join(", ")), findings))
}

fn url(text: &str, scheme: &str) -> Option<Uri> {
    if text.contains("://") { text.parse().ok() } else { format!("{scheme}://{text}").parse().ok() }
}

/// Returns the host and port of a URL, without credentials.
fn host(url: &Uri) -> String {
    url.authority().and_then(|authority| authority.as_str().rsplit('@').next()).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_latency_is_not_clock_skew() {
        assert_eq!([skew(100, 107, 110), skew(100, 40, 110), skew(100, 170, 110)], [0, 60, -60]);
    }

    #[test]
    fn the_clock_that_differs_from_the_majority_is_wrong() {
        for (skews, expected) in [
            ([0, 5, -5], None),
            ([0, 0, -60], Some("The clock of the server c is 60 s ahead of this machine's")),
            ([0, -60, -60], Some("This machine's clock is 60 s behind that of the server b")),
        ] {
            let skews: Vec<(i64, String)> =
                skews.into_iter().zip(["a", "b", "c"].map(String::from)).collect();
            let found = wrong_clocks(&Subject::default(), &skews).into_iter().map(|finding| finding.problem);
            assert_eq!(found.collect::<Vec<_>>(), expected.as_slice());
        }
    }
}
