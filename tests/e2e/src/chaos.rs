//! Tests `kontiki chaos` with real programs.

use std::{fs, path::Path, process::Command};

use anyhow::{Context as _, Result, ensure};
use harness::{Need::Program, isolate, kontiki, missing};

use crate::source;

/// Runs a shell script in `dir`, checks its exit status, and returns its output. In the script, `$CHAOS` is the
/// command with the example's CRD and workload.
fn shell(dir: &Path, script: &str, status: i32) -> Result<String> {
    let (binary, example) = (kontiki()?, source("../../examples/chaos").canonicalize()?);
    let path = format!("{}:{}", binary.parent().context("no directory")?.display(), std::env::var("PATH")?);
    let output = Command::new("bash")
        .args(["-ec", &format!("exec 2>&1; cp -r \"$0\"/. .; {script}")])
        .arg(example)
        .env("PATH", path)
        .env("CHAOS", "kontiki chaos --apply config --workload steps/1-create.yaml --nodes 0")
        .env("CONTROLLER", source("chaos/controller.py").canonicalize()?)
        .current_dir(dir)
        .output()?;
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(output.status.code() == Some(status), "{script}: {}\n{printed}", output.status);
    Ok(printed)
}

#[test]
fn a_duplicate_is_reported_and_its_plan_passes_after_the_fix() -> Result<()> {
    if missing(&[Program("python3")]) {
        return Ok(());
    }
    isolate()?;
    let dir = tempfile::tempdir()?;
    let script = r#"$CHAOS --jobs 3 --settle 4s --timeout 60s -- python3 "$CONTROLLER" generateName"#;
    let report = shell(dir.path(), script, 1)?;
    for text in ["Secret default/orders* was created 2 times", "FAULT", "operator: creating <orders>"] {
        ensure!(report.contains(text), "{text}: {report}");
    }
    let read = |name: &str| fs::read_to_string(dir.path().join("chaos-report").join(name));
    ensure!(read("junit.xml")?.contains("<failure message=\"&quot;creations and deletions&quot;"));
    ensure!(read("timeline.html")?.contains("creating &lt;orders&gt;"));
    let replay =
        report.lines().find_map(|line| line.strip_prefix("replay: ")).context("no replay command")?;
    // With the second step, which deletes the Database, the Secret is left behind.
    let fixed = shell(dir.path(), &replay.replace("generateName", "name").replace("/1-create.yaml", ""), 0)?;
    ensure!(fixed.contains("even without faults: Secret default/orders\n\n1 passed"), "{fixed}");
    Ok(())
}

#[test]
fn a_program_that_cannot_be_tested_does_not_pass() -> Result<()> {
    if missing(&[Program("python3")]) {
        return Ok(());
    }
    isolate()?;
    let dir = tempfile::tempdir()?;
    let account = "apiVersion: v1\nkind: ServiceAccount\nmetadata: {name: nobody}\n";
    fs::write(dir.path().join("account.yaml"), account)?;
    for (arguments, text) in [
        ("--apply missing -- true", "cannot use missing"),
        ("-- ./missing", "cannot start ./missing"),
        ("--timeout 1s -- sleep 100", "Does it read $KUBECONFIG?"),
        ("--apply account.yaml --service-account other/nobody -- true", "creates or binds"),
        (
            r#"--apply account.yaml --service-account default/nobody -- python3 "$CONTROLLER" name"#,
            "cannot list resource",
        ),
    ] {
        let printed = shell(dir.path(), &format!("$CHAOS {arguments}"), 2)?;
        ensure!(printed.contains(text), "{arguments}: {printed}");
    }
    Ok(())
}

#[test]
fn an_in_cluster_program_runs_from_its_install_manifest_without_root() -> Result<()> {
    if missing(&[Program("python3"), Program("setpriv")]) {
        return Ok(());
    }
    isolate()?;
    // That user may not be able to reach the source tree or the binary by their paths.
    let script = r#"cp "${CONTROLLER%/*}"/{in-cluster.py,install.yaml,crash.json} . && chmod -R a+rwX .
        [ "$(id -u)" != 0 ] || user='setpriv --reuid 65534 --regid 65534 --clear-groups'
        cat install.yaml <(echo ---) config/* | $user /proc/self/fd/3 chaos --install - --nodes 0 \
            --workload steps/1-create.yaml --replay crash.json -- python3 in-cluster.py --last \
            3<"$(command -v kontiki)"
        test -s chaos-report/standard-input.yaml -a ! -e /shop -a ! -e /tmp/serving-certs"#;
    let dir = tempfile::tempdir()?;
    let printed = shell(dir.path(), script, 0)?;
    ensure!(printed.contains("1 passed"), "{printed}");
    ensure!(printed.matches("skipping the unknown kind Certificate").count() == 1, "{printed}");
    Ok(())
}

#[test]
fn no_process_outlives_the_command() -> Result<()> {
    isolate()?;
    // A grandchild holds the pipe open for as long as it lives.
    let script = "mkfifo pipe
        for signal in INT KILL; do
            TMPDIR=$PWD $CHAOS --jobs 1 -- timeout 300 sh -c 'sleep 300 >pipe & wait' &
            timeout 60 sh -c \"exec <pipe; kill -$signal $!; cat\"
        done";
    shell(tempfile::tempdir()?.path(), script, 0).map(drop)
}

mod nightly {
    use anyhow::Context as _;

    use super::{Program, Result, ensure, fs, missing, shell, source};

    /// Runs the commands of the tutorial. The line after each command must appear in its output, from the
    /// first colon on, because concurrent plans race to find the bug. This is also the benchmark of the search.
    #[test]
    fn the_tutorial_finds_three_bugs_and_passes_the_fix() -> Result<()> {
        if missing(&[Program("go")]) {
            return Ok(());
        }
        let (dir, page) = (tempfile::tempdir()?, fs::read_to_string(source("../../docs/chaos-tutorial.md"))?);
        let mut commands = 0;
        for (line, next) in page.lines().zip(page.lines().skip(1)) {
            let Some(command) = line.strip_prefix("$ ") else { continue };
            let printed = shell(dir.path(), command, command.contains("--bug").into())?;
            ensure!(next.split_once(": ").is_none_or(|(_, bug)| printed.contains(bug)), "{next}: {printed}");
            commands += 1;
            if command.starts_with("kontiki") {
                check_speed(printed.lines().last().context("no summary")?)?;
            }
        }
        ensure!(commands == 5);
        Ok(())
    }

    /// A bug must be found within two minutes, and a full search must run at least 20 plans a minute.
    fn check_speed(summary: &str) -> Result<()> {
        let numbers: Vec<u64> = summary.split(' ').filter_map(|word| word.parse().ok()).collect();
        println!("{summary}");
        match numbers[..] {
            [passed, 0, .., seconds] => {
                let rate = passed * 60 / seconds;
                println!("{rate} plans a minute");
                ensure!(rate >= 20, "{summary}");
            }
            _ => ensure!(numbers.last().is_some_and(|seconds| *seconds <= 120), "{summary}"),
        }
        Ok(())
    }
}
