//! Data on a server's disk: the audit log cannot be forged, and no file leaks a Secret.

use std::{
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use harness::{Cluster, wait_for, wait_until};
use serde_json::Value;

use crate::api::requests::{Body, Server};

/// Lists files recursively, excluding the user-controlled contents of images and containers.
pub fn files(below: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(below).with_context(|| below.display().to_string())? {
        let entry = entry?;
        let is_foreign = ["rootfs", "layers", "pods", "images"].iter().any(|name| entry.file_name() == *name);
        match entry.file_type()?.is_dir() {
            true if is_foreign => {}
            true => found.extend(files(&entry.path())?),
            false => found.push(entry.path()),
        }
    }
    Ok(found)
}

/// The audit log of the first server.
pub fn audit_log(cluster: &Cluster) -> anyhow::Result<PathBuf> {
    let mut all = files(&cluster.data_dir().join("servers"))?;
    all.retain(|path| path.ends_with("audit/audit.log"));
    all.into_iter().min().context("there is no audit log")
}

/// Names with a newline or terminal escape sequences cannot inject audit records.
pub fn audit_records_cannot_be_forged(cluster: &Cluster) -> anyhow::Result<()> {
    let server = Server::of(cluster)?;
    let forged = "%0A%7B%22kind%22:%22Event%22,%22user%22:%7B%22username%22:%22root%22%7D%7D";
    let refused = server.anonymous_user().with("authorization", "Bearer wrong");
    refused.get(&format!("/api/v1/namespaces/default/pods/forged{forged}"))?;
    refused.get("/api/v1/namespaces/default/pods/red%1b%5b31m%c2%9b31m")?;
    let admin = server.user("admin", &["system:masters"])?;
    admin.execute("DELETE /api/v1/namespaces/default/pods/after-the-forged", &Body::None)?;
    let path = audit_log(cluster)?;
    wait_for("the records are written", || {
        let text = std::fs::read_to_string(&path)?;
        let is_odd = |c: char| c.is_control() && c != '\n';
        ensure!(!text.contains(is_odd), "a record speaks to terminals");
        let records: Vec<Value> = text.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
        let about = |part: &str| {
            let mut found = records
                .iter()
                .filter(|record| record["requestURI"].as_str().is_some_and(|uri| uri.contains(part)));
            found.next().cloned().with_context(|| format!("no record of {part}"))
        };
        ensure!(about("after-the-forged")?["user"]["username"] == "admin");
        ensure!(about("pods/forged")?["responseStatus"]["code"] == 401);
        ensure!(about("pods/red")?["responseStatus"]["code"] == 401);
        ensure!(
            records.iter().all(|record| record["auditID"].is_string()),
            "a line is not a valid audit record"
        );
        Ok(())
    })
}

/// Returns the decompressed records of a Raft log segment.
fn decompressed_entries(file: &[u8]) -> Vec<u8> {
    let mut entries = Vec::new();
    // Stale data may follow the last record. The control below fails if nothing can be read.
    _ = crate::raft_log::Segment::default().read(file, &mut entries);
    entries
}

/// No file contains Secret data in plaintext, and only the owner can read key files.
pub fn files_do_not_leak_secrets(cluster: &Cluster) -> anyhow::Result<()> {
    let (plain, encoded) = ("never-in-a-file-9f3a7c", "bmV2ZXItaW4tYS1maWxlLTlmM2E3Y");
    cluster.kubectl(&["create", "secret", "generic", "at-rest", &format!("--from-literal=k={plain}")])?;
    // As a control, the same search must find a ConfigMap's data.
    cluster.kubectl(&["create", "configmap", "at-rest", "--from-literal=k=always-in-a-file-1d5b"])?;
    let holds = |path: &Path, text: &str| {
        let (mut bytes, text) = (std::fs::read(path).unwrap_or_default(), text.as_bytes());
        if path.parent().is_some_and(|directory| directory.ends_with("raft/log")) {
            bytes.extend(decompressed_entries(&bytes));
        }
        // `contains` is fast even in an unoptimized build, and rules out the large, zero-filled disk reserve.
        bytes.contains(&text[0]) && bytes.windows(text.len()).any(|window| window == text)
    };
    let data = cluster.data_dir();
    wait_until("what is written is in the files", || {
        Ok(files(&data)?.iter().any(|path| holds(path, "always-in-a-file-1d5b")))
    })?;
    for path in files(&data)? {
        ensure!(!holds(&path, plain) && !holds(&path, encoded), "{} has the secret", path.display());
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let is_closed = [".key", ".sock", "config.json"].iter().any(|end| name.ends_with(end))
            || name.contains("kubeconfig");
        let metadata = std::fs::metadata(&path)?;
        let mode = metadata.permissions().mode() & 0o777;
        ensure!(!is_closed || mode & 0o077 == 0, "{} has mode {mode:o}", path.display());
    }
    let metadata = std::fs::metadata(&data)?;
    ensure!(
        metadata.permissions().mode() & 0o777 == 0o700
            && metadata.uid() == rustix::process::getuid().as_raw()
    );
    Ok(())
}
