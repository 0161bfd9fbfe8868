//! Attacks with malicious image archives.

use std::process::{Command, Output};

use anyhow::{Context as _, ensure};
use harness::Cluster;
use runtime::image::build::{self, Content, Recipe};
use serde_json::Value;

use super::pods::{container, pod, run};

/// This many equal bytes compress to a few hundred kilobytes.
const BOMB_BYTES: usize = 300 << 20;

/// Imports an image that contains a single file into all nodes.
fn import(cluster: &Cluster, name: &str, path: &str, content: Vec<u8>) -> anyhow::Result<Output> {
    let archive = cluster.data_dir().with_file_name(format!("{name}.tar"));
    let recipe =
        Recipe::new(&format!("docker.io/library/{name}:1")).file(path, 0o644, Content::Bytes(content));
    build::build(&recipe, &archive)?;
    let output = cluster.command(&["image", "import"]).arg(&archive).output()?;
    std::fs::remove_file(archive)?;
    Ok(output)
}

/// Returns the size of the cluster's files. Measuring free disk space instead would include files from
/// concurrent tests.
fn used_bytes(cluster: &Cluster) -> anyhow::Result<u64> {
    // Ignore the exit status, because files may vanish while `du` runs.
    let du = Command::new("du").arg("-sxb").arg(cluster.dir()).output()?;
    Ok(String::from_utf8(du.stdout)?.split('\t').next().unwrap_or_default().parse()?)
}

/// A decompression bomb is rejected and leaves nothing on disk. Zeros take no space, so they are accepted.
pub fn a_decompression_bomb_is_rejected(cluster: &Cluster) -> anyhow::Result<()> {
    let small = import(cluster, "small", "zeros", vec![0; 1 << 20])?;
    ensure!(small.status.success(), "{}", String::from_utf8_lossy(&small.stderr));
    let before = used_bytes(cluster)?;
    let output = import(cluster, "bomb", "ones", vec![1; BOMB_BYTES])?;
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(!output.status.success() && printed.contains("times its size"), "it was taken: {printed}");
    let used = used_bytes(cluster)?.saturating_sub(before);
    ensure!(used < BOMB_BYTES as u64 / 2, "{used} bytes are used");
    let sparse = import(cluster, "sparse", "zeros", vec![0; BOMB_BYTES])?;
    ensure!(sparse.status.success(), "{}", String::from_utf8_lossy(&sparse.stderr));
    Ok(())
}

/// A whiteout `.wh.NAME` removes NAME from the lower layers. Names such as `..` must not remove files of
/// other images.
pub fn whiteouts_cannot_escape_their_image(cluster: &Cluster) -> anyhow::Result<()> {
    for (name, path) in [("up", ".wh..."), ("here", ".wh.."), ("below", "a/.wh..."), ("nothing", ".wh.")] {
        let output = import(cluster, name, path, Vec::new())?;
        let printed = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(!output.status.success(), "{path} was taken");
        ensure!(!printed.contains("panicked"), "{printed}");
    }
    let after = pod("after-the-images", &[container("c", "sleep 3600", &Value::Null)], &Value::Null);
    run(cluster, &after).context("the images of others are damaged")?;
    cluster.kubectl(&["delete", "pod", "after-the-images"]).map(drop)
}
