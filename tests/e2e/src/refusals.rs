//! Invalid commands and configurations fail with actionable errors and lose no data.

use std::{
    fs,
    net::TcpListener,
    path::Path,
    process::{Command, Output, Stdio},
};

use anyhow::{Context, ensure};
use harness::{Cluster, isolate, kontiki, process::Process, require, share, wait_for};

/// Runs `kontiki` to completion.
fn execute(arguments: &[&str]) -> anyhow::Result<Output> {
    Ok(Command::new(kontiki()?).args(arguments).env("RUST_LOG", "error").stdin(Stdio::null()).output()?)
}

/// Asserts that a command fails without panicking, and that its stderr contains all of `words`.
fn refused(arguments: &[&str], words: &[&str]) -> anyhow::Result<()> {
    let output = execute(arguments)?;
    let printed = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.status.success(), "{arguments:?} succeeded");
    ensure!(words.iter().all(|word| printed.contains(word)), "{arguments:?} said {printed:?}, not {words:?}");
    ensure!(!printed.contains("panicked"), "{printed}");
    Ok(())
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// Two unrelated clusters.
type Two = (Cluster, Cluster);

#[test]
fn commands_report_invalid_arguments() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let none = text(&dir.path().join("none"));
    refused(&["up", "--bogus"], &["--bogus", "Usage"])?;
    refused(&["--endpoints", "a:1", "member", "list"], &["'kontiki store member'"])?;
    refused(&["kv", "get", "a"], &["'kontiki store get'"])?;
    refused(&["server"], &["--data-dir"])?;
    refused(&["agent"], &["name"])?;
    refused(&["agent", "--join", "192.0.2.1"], &["--token"])?;
    let joining = text(&dir.path().join("joining"));
    refused(
        &["server", "--data-dir", &joining, "--join", "192.0.2.1", "--token", "abc"],
        &["ID.SECRET.HASH"],
    )?;
    refused(&["token", "create", "--data-dir", &none], &["contains no cluster keys", &none])?;
    refused(&["leave", "--data-dir", &none], &["not the data directory of a server", &none])?;
    for command in ["status", "down"] {
        refused(&[command, "--data-dir", &none], &["there is no cluster in", &none, "kontiki up"])?;
    }
    refused(&["up", "--data-dir", &none, "--servers", "0"], &["1 to 7 servers"])?;
    ensure!(!dir.path().join("none").exists(), "a refused `up` left a directory behind");
    Ok(())
}

#[test]
fn a_port_in_use_is_reported() -> anyhow::Result<()> {
    isolate()?;
    let dir = tempfile::tempdir()?;
    let taken = TcpListener::bind("127.0.0.1:0")?;
    let address = taken.local_addr()?.to_string();
    let url = format!("a=https://{address}");
    let data = text(&dir.path().join("a"));
    let free = "127.0.0.1:0";
    let words = [address.as_str(), "in use"];
    refused(&["server", "--data-dir", &data, "--listen", &address], &words)?;
    refused(&["server", "--data-dir", &data, "--listen", free, "--listen-etcd", &address], &words)?;
    let peers = ["--name", "a", "--peer", &url, "--listen-peer", &address];
    refused(&[&["server", "--data-dir", &data, "--listen", free], peers.as_slice()].concat(), &words)
}

#[test]
fn a_data_directory_has_one_process() -> anyhow::Result<()> {
    isolate()?;
    let dir = tempfile::tempdir()?;
    let data = text(&dir.path().join("a"));
    let serve = ["server", "--data-dir", &data, "--listen", "127.0.0.1:0"];
    let mut first = Command::new(kontiki()?);
    first.args(serve);
    let mut first = Process::spawn(first, dir.path().join("log"))?;
    wait_for("the store is created", || {
        fs::metadata(dir.path().join("a/store/member.json")).context("no store yet").map(drop)
    })?;
    refused(&serve, &["another process uses it"])?;
    ensure!(!first.has_exited()?, "the first process ended");
    Ok(())
}

#[test]
fn foreign_or_invalid_cluster_data_is_rejected() -> anyhow::Result<()> {
    require!(Kubectl);
    share(
        &(Cluster::up(1, 0)?, Cluster::up(1, 0)?),
        &[
            ("a certificate", a_certificate_of_another_cluster_is_rejected),
            ("a broken description", a_broken_description_of_a_cluster_is_refused_and_kept),
            ("data", the_data_of_another_cluster_is_refused_and_nothing_is_lost),
        ],
    )
}

fn a_broken_description_of_a_cluster_is_refused_and_kept((cluster, _): &Two) -> anyhow::Result<()> {
    let (file, data) = (cluster.data_dir().join("cluster.json"), text(&cluster.data_dir()));
    let good = fs::read_to_string(&file)?;
    let broken = ["", "{\"format\": 1, \"id", "[]", &good.replace("\"format\": 1", "\"format\": 99")];
    for text in broken {
        fs::write(&file, text)?;
        for command in ["up", "status"] {
            let refusal = refused(&[command, "--data-dir", &data], &["cluster.json cannot be parsed"]);
            let unchanged = fs::read_to_string(&file)? == text;
            if refusal.is_err() || !unchanged {
                fs::write(&file, &good)?;
            }
            refusal?;
            ensure!(unchanged, "{command} changed what it did not understand");
        }
    }
    fs::write(&file, &good)?;
    ensure!(cluster.status()?["servers"][0]["ready"] == true);
    Ok(())
}

fn the_data_of_another_cluster_is_refused_and_nothing_is_lost((ours, theirs): &Two) -> anyhow::Result<()> {
    for (cluster, name) in [(ours, "ours"), (theirs, "theirs")] {
        cluster.kubectl(&["create", "configmap", "whose", &format!("--from-literal=name={name}")])?;
        cluster.down()?;
    }
    let store = |cluster: &Cluster| cluster.data_dir().join("servers/server-1/data/store");
    let (mine, aside) = (store(ours), ours.data_dir().join("aside"));
    fs::rename(&mine, &aside)?;
    let copied = Command::new("cp").arg("-r").args([store(theirs), mine.clone()]).status()?;
    ensure!(copied.success());
    refused(&["up", "--data-dir", &text(&ours.data_dir())], &["it belongs to cluster"])?;
    fs::remove_dir_all(&mine)?;
    fs::rename(&aside, &mine)?;
    for (cluster, name) in [(ours, "ours"), (theirs, "theirs")] {
        cluster.again()?;
        let whose = cluster.kubectl(&["get", "configmap", "whose", "-o", "jsonpath={.data.name}"])?;
        ensure!(whose == name, "{whose}");
    }
    Ok(())
}

fn a_certificate_of_another_cluster_is_rejected((ours, theirs): &Two) -> anyhow::Result<()> {
    let url = ours.status()?["servers"][0]["urls"]["api"].as_str().context("no URL")?.to_owned();
    // The server rejects the certificate even if the client skips TLS verification.
    let trusting = ["--server", &url, "--insecure-skip-tls-verify", "get", "namespaces"];
    let careful = ["--server", &url, "get", "namespaces"];
    for arguments in [trusting.as_slice(), careful.as_slice()] {
        let response = theirs.kubectl(arguments);
        ensure!(response.is_err(), "let in: {response:?}");
    }
    let careful = theirs.kubectl(&careful).expect_err("refused above").to_string();
    ensure!(careful.contains("certificate"), "{careful}");
    ensure!(ours.kubectl(&["get", "namespaces"])?.contains("default"));
    Ok(())
}
