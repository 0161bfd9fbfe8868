//! Runs the cases.

use std::process::Command;

use anyhow::{Context, ensure};
use harness::{
    Need::{Ipv6, Peer, Program, WireGuard},
    isolate, missing, require,
};

use super::definitions;
use crate::source;

/// Defines a test for each script, so that the completeness check reads only scripts that run.
macro_rules! cases {
    ($($test:ident: $script:literal, $needs:expr;)*) => {
        pub(super) const SCRIPTS: &[&str] = &["common", "disable", $($script),*];
        $(#[test]
        fn $test() -> anyhow::Result<()> {
            if missing(&$needs) { Ok(()) } else { run($script, None) }
        })*
    };
}

cases! {
    a_cluster_serves_with_every_flag: "flags", [Ipv6, WireGuard];
    a_cluster_serves_with_every_json_key: "files", [Ipv6, WireGuard];
    separate_roles_serve_with_containerd: "roles", [Peer("containerd"), Peer("usr/sbin/runc")];
    the_service_follows_its_configuration: "service", [];
    the_first_node_waits_for_kube_system: "first-start", [];
    local_cluster_commands_work: "commands", [];
    chaos_flags_work: "chaos", [Program("python3")];
    volume_commands_work: "volumes", [Program("restic")];
    membership_commands_work: "servers", [];
    store_flags_and_commands_work: "store", [];
}

#[test]
fn each_component_can_be_disabled_alone() -> anyhow::Result<()> {
    // The package of containerd includes the CNI plugins.
    require!(Peer("containerd"));
    definitions::components()
        .iter()
        .try_for_each(|name| run("disable", Some(name)).with_context(|| format!("--disable {name}")))
}

fn run(script: &str, argument: Option<&str>) -> anyhow::Result<()> {
    require!(Root, Kubectl, Program("curl"), Program("openssl"));
    isolate()?;
    let dir = tempfile::Builder::new().prefix("kontiki-test-").tempdir()?;
    let mut command = Command::new("unshare");
    command.args(["--net", "--uts", "--pid", "--mount-proc", "--kill-child", "bash"]);
    command.arg(source(&format!("settings/{script}.sh")).canonicalize()?).args(argument);
    let status = command.env("KONTIKI", harness::kontiki()?).current_dir(&dir).status()?;
    ensure!(status.success(), "{script}.sh: {status}");
    Ok(())
}
