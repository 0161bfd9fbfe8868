//! `kontiki config show` and `kontiki config set`.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
    time::Duration,
};

use apiserver::endpoint::Query;
use async_recursion::async_recursion as boxed;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{
    Error, JOINED, Values, endpoint,
    follower::{Restart, TRIAL_TIMEOUT, check_change, check_servers},
    normalize,
    overlay::Overlay,
};
use crate::{
    config::{self, Config, Role, Scope},
    service::child::create_backup_dir,
    status::Status,
};

/// Interval between requests for the progress of a change.
const POLL: Duration = Duration::from_millis(500);
/// How long to wait for one machine, which may restart its server and its agent twice.
const TURN_TIMEOUT: Duration = TRIAL_TIMEOUT.saturating_mul(4);

/// Returns the cluster's settings. A node sees only those that apply to nodes.
#[boxed]
pub async fn read(own: &Config) -> Result<Values, Error> {
    Ok(endpoint::get(own).await?.settings)
}

/// Fails while a change is applied or reverted, because that restarts servers.
#[boxed]
pub async fn require_no_change(own: &Config) -> Result<(), Error> {
    let state = endpoint::get(own).await?;
    state.turn().map_or(Ok(()), |server| Err(Error::Changing(server.to_owned())))
}

/// Returns this server's configuration after `change`. Fails for keys that cannot be changed in this way.
pub fn preview(own: &Config, change: &Values) -> Result<Config, Error> {
    if !own.has(Role::Server) {
        return Err(config::Error::OnlyNode.into());
    }
    let before = Overlay { change: Values::new(), ..Overlay::read(own)? };
    for (key, value) in change {
        let is_path = !matches!(value.as_str(), "" | "-") && !value.starts_with("s3://");
        let reason = match Scope::of(key) {
            Scope::Local => "not a cluster-wide setting; `kontiki help install` lists them",
            Scope::Fixed => "cannot be changed after the cluster is created",
            // Reverting would lose the objects that were encrypted during the trial.
            _ if key == "encryption-provider-config" => {
                "every server needs a key before any server uses it, so run `kontiki install` on each"
            }
            _ if key == "config"
                && fixed_options(value)
                    != fixed_options(&before.apply(own).text(key).unwrap_or_default()) =>
            {
                "the new file must keep the encryption configuration, the CIDRs and the domain"
            }
            _ if value.is_empty() && JOINED.iter().any(|(joined, _)| joined == key) => {
                "can be changed, but not removed"
            }
            Scope::File | Scope::Credentials | Scope::Output if is_path && Path::new(value).is_relative() => {
                "expected an absolute path"
            }
            _ => continue,
        };
        return Err(Error::Key { key: key.clone(), reason });
    }
    Ok(Overlay { change: change.clone(), ..before }.apply(own))
}

/// Starts a change that has passed [`preview`], and waits until all servers have applied or reverted it. The
/// servers continue if this is canceled.
#[boxed]
pub async fn set(own: &Config, change: &Values, progress: &(dyn Fn(&str) + Sync)) -> Result<(), Error> {
    let change: Values = change.iter().map(|(key, text)| (key.clone(), normalize(key, text))).collect();
    let status = check_servers(own, Restart::Apply).await?;
    // A trial would not detect this: the leader stays healthy while it takes the other machine's traffic.
    if let Some((key, value)) = change.get_key_value("virtual-ip")
        && value.parse().is_ok_and(|address| is_machine_address(&status, address))
    {
        return Err(Error::Key {
            key: key.clone(),
            reason: "a server or node has this address: choose an unused one",
        });
    }
    change.get("backup-location").map_or(Ok(()), |location| create_backup_dir(location))?;
    check_change(own, &change, &endpoint::get(own).await?)?;
    let mut state = endpoint::post(own, &change, Query::default()).await?;
    while let Some(server) = state.turn().map(str::to_owned) {
        progress(&format!("{} {server}", if state.change.is_empty() { "reverting" } else { "updating" }));
        let deadline = Instant::now() + TURN_TIMEOUT;
        while state.turn() == Some(&server) {
            if Instant::now() > deadline {
                return Err(Error::Unfinished);
            }
            sleep(POLL).await;
            // Requests fail while the only server restarts.
            state = endpoint::get(own).await.unwrap_or(state);
        }
    }
    if let Some(why) = state.failure {
        return Err(Error::Reverted(why));
    }
    if change.iter().any(|(key, value)| state.settings.get(key).map_or("", String::as_str) != value) {
        return Err(Error::NotStored);
    }
    if change.keys().any(|key| Scope::of(key) == Scope::Machines) {
        progress("nodes follow unless they set their own value; to verify, run `kontiki status` on each");
    }
    if change.keys().any(|key| key == "backup-location" || key.starts_with("backup-s3-")) {
        progress("no backup was tried; to verify, run `kontiki backup now` and `kontiki status`");
    }
    if let Some(file) = state.settings.get("config").filter(|_| change.values().any(String::is_empty)) {
        progress(&format!("a removed setting still applies if {file} has it too"));
    }
    Ok(())
}

fn is_machine_address(status: &Status, address: IpAddr) -> bool {
    let mut servers = status.servers.iter().filter_map(|server| server.address.parse::<SocketAddr>().ok());
    servers.any(|server| server.ip() == address)
        || status.nodes.iter().flatten().any(|node| node.addresses.contains(&address))
}

/// Returns the options in a JSON configuration file that a trial must not change.
fn fixed_options(path: &str) -> [Value; 4] {
    let options: Value = api::json::from_slice(&std::fs::read(path).unwrap_or_default()).unwrap_or_default();
    ["encryptionProviderConfig", "clusterCidr", "serviceCidr", "domain"].map(|name| options[name].clone())
}
