//! Injected bugs exist only as patches, which `make nightly` can still apply.

use std::process::Command;

#[test]
fn the_bug_patches_apply() -> anyhow::Result<()> {
    // As a single input, each patch is checked against the result of the earlier ones.
    let check = "cat tests/bugs/*.patch | git apply --check";
    let status = Command::new("sh").args(["-c", check]).current_dir(tidy::root()).status()?;
    assert!(status.success(), "refresh the patches: see \"Injected bugs\" in docs/testing.md");
    Ok(())
}

#[test]
fn every_bug_has_a_search() -> anyhow::Result<()> {
    for entry in std::fs::read_dir(tidy::root().join("tests/bugs"))? {
        let patch = std::fs::read_to_string(entry?.path())?;
        for (bug, _) in patch.split("BUG(").skip(1).filter_map(|rest| rest.split_once(')')) {
            let flag = format!(" --bug {bug} ");
            assert!(patch.lines().any(|line| line.starts_with("Search: ") && line.contains(&flag)), "{bug}");
        }
    }
    Ok(())
}
