//! Checks that the data directories belong to this machine and to the cluster that it connects to.

use operations::{
    identity::{self, Mismatch},
    join::Error,
};

use super::{Finding, Skip, Subject, Verdict, probe};
use crate::service::node_client;

pub(super) fn check(subject: &Subject) -> Result<Verdict, Skip> {
    subject.installed()?;
    let local = subject
        .config
        .roles()
        .into_iter()
        .find_map(|role| identity::diagnose(&subject.config.data_dir(role)));
    let finding = local.or_else(|| verify_with_cluster(subject)).map(|mismatch| {
        let remedy = if matches!(mismatch, Mismatch::OtherCluster(_)) {
            "kontiki install --join ADDRESS   # if the address is wrong. Otherwise, on a server: \
             `kontiki restore LOCATION --key-file FILE`, which replaces the cluster that runs there"
        } else if matches!(mismatch, Mismatch::ReplacedCluster(_)) {
            "kontiki reset-server --join ADDRESS --token TOKEN   # on each old server; sets its store aside"
        } else {
            "kontiki adopt   # only if the other machine is permanently shut down. On a clone: \
             `kontiki uninstall --force`, which removes the copy"
        };
        Finding::new(mismatch.to_string(), remedy)
    });
    Ok(Verdict::new("the data belongs to this machine", finding))
}

/// Verifies the node's identity against the cluster. An unreachable server is reported by other checks.
fn verify_with_cluster(subject: &Subject) -> Option<Mismatch> {
    let node = subject.node.as_ref()?;
    let (client, address) = (node_client(node).ok()?, subject.api().ok()?);
    let verified =
        async { identity::verify(&client.objects(address).await?, &node.data_dir, &node.name).await };
    let Ok(Err(Error::Identity(mismatch))) = probe::wait(verified) else { return None };
    Some(mismatch)
}
