//! Runs the end-to-end tests that are written in shell or JavaScript.

mod nightly;

use std::{env, process::Command};

use anyhow::ensure;
use harness::kontiki;

/// Runs a command with the binary under test and the test tools in its environment. Output is not buffered,
/// so it is not lost on a timeout.
pub(crate) fn run(command: &mut Command) -> anyhow::Result<()> {
    let lists: Vec<_> = ["PATH", "KONTIKI_PEERS"].into_iter().filter_map(env::var_os).collect();
    let path = env::join_paths(lists.iter().flat_map(env::split_paths))?;
    let status = command.env("KONTIKI", kontiki()?).env("PATH", path).status()?;
    ensure!(status.success(), "{}: {status}", command.get_program().display());
    Ok(())
}
