//! A short run of `cargo xtask chaos`, which `make soak` runs for longer and with all its faults.

use std::process::Command;

use anyhow::ensure;
use harness::{Need, kontiki, missing};

#[test]
fn a_cluster_under_load_keeps_its_invariants_through_faults_and_leaks_nothing() -> anyhow::Result<()> {
    if missing(&[Need::Root]) {
        return Ok(());
    }
    let arguments = ["--faults", "kill-server,kill-agent,cut-peers,pause-majority", "--seconds-max", "5"];
    let status =
        Command::new(kontiki()?.with_file_name("kontiki-stress")).arg("chaos").args(arguments).status()?;
    ensure!(status.success(), "see above; to repeat it: cargo xtask chaos {}", arguments.join(" "));
    Ok(())
}
