//! Archives of images that anybody may have made.

use std::process::{Command, Output};

use anyhow::{Context as _, ensure};
use harness::Cluster;
use runtime::image::build::{self, Content, Recipe};
use serde_json::Value;

use super::pods::{container, pod, run};

/// Bytes that fit in a few hundred kilobytes when they are all the same.
const ZEROS: usize = 300 << 20;

/// Imports an image with one file of its own into all nodes.
fn import(cluster: &Cluster, name: &str, path: &str, content: Vec<u8>) -> anyhow::Result<Output> {
    let archive = cluster.data_dir().with_file_name(format!("{name}.tar"));
    let recipe =
        Recipe::new(&format!("docker.io/library/{name}:1")).file(path, 0o644, Content::Bytes(content));
    build::build(&recipe, &archive)?;
    let output = cluster.command(&["image", "import"]).arg(&archive).output()?;
    std::fs::remove_file(archive)?;
    Ok(output)
}

/// The size of the cluster's files. Free disk space would also count those of concurrent tests.
fn used_bytes(cluster: &Cluster) -> anyhow::Result<u64> {
    // Its exit status is ignored: a file may vanish while it counts.
    let du = Command::new("du").arg("-sxb").arg(cluster.dir()).output()?;
    Ok(String::from_utf8(du.stdout)?.split('\t').next().unwrap_or_default().parse()?)
}

/// A small archive that would fill the disk is refused, and leaves nothing there.
pub fn an_image_has_no_more_than_it_says(cluster: &Cluster) -> anyhow::Result<()> {
    let small = import(cluster, "small", "zeros", vec![0; 1 << 20])?;
    ensure!(small.status.success(), "{}", String::from_utf8_lossy(&small.stderr));
    let before = used_bytes(cluster)?;
    let output = import(cluster, "bomb", "zeros", vec![0; ZEROS])?;
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(!output.status.success() && said.contains("times its size"), "it was taken: {said}");
    let used = used_bytes(cluster)?.saturating_sub(before);
    ensure!(used < ZEROS as u64 / 2, "{used} bytes are used");
    Ok(())
}

/// `.wh.NAME` in a layer removes NAME of the layers below. Names such as `..` would remove what belongs to other images.
pub fn an_image_removes_nothing_outside_of_itself(cluster: &Cluster) -> anyhow::Result<()> {
    for (name, path) in [("up", ".wh..."), ("here", ".wh.."), ("below", "a/.wh..."), ("nothing", ".wh.")] {
        let output = import(cluster, name, path, Vec::new())?;
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(!output.status.success(), "{path} was taken");
        ensure!(!said.contains("panicked"), "{said}");
    }
    let after = pod("after-the-images", &[container("c", "sleep 3600", &Value::Null)], &Value::Null);
    run(cluster, &after).context("the images of others are damaged")?;
    cluster.kubectl(&["delete", "pod", "after-the-images"]).map(drop)
}
