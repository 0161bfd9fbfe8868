//! The life of a cluster on machines with systemd. The book's commands are shell, so the story is too: see life.sh.

use std::{env, fs, os::unix::fs::MetadataExt, path::Path, process::Command};

use test_support::{program, skip};

#[test]
fn a_cluster_is_installed_upgraded_repaired_restored_and_removed() {
    if !fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0) {
        return skip("root");
    }
    if let Some(missing) = ["mmdebstrap", "kubectl", "weed"].into_iter().find(|name| program(name).is_none())
    {
        return skip(missing);
    }
    let test = env::current_exe().unwrap();
    let binaries = test.ancestors().nth(2).expect("tests are in TARGET/PROFILE/deps");
    let package = env::var_os("CARGO_MANIFEST_DIR").expect("cargo runs the test");
    let status = Command::new(Path::new(&package).join("machines/life.sh"))
        .env("KONTIKI", env::var_os("KONTIKI").unwrap_or_else(|| binaries.join("kontiki").into()))
        .status()
        .expect("life.sh is executable");
    assert!(status.success(), "life.sh failed; its output names the chapter and has the journals");
}
