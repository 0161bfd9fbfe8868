//! One test for each script. The modules select the part of `make nightly`.

use std::{env, process::Command};

use anyhow::Context;
use harness::{
    Cluster, build_hello, isolate, kontiki, peer, process::output, program, require, wait_for, wait_for_value,
};

use super::run;
use crate::source;

#[test]
fn data_directories_of_all_releases_can_be_opened() -> anyhow::Result<()> {
    require!(Root, Kubectl);
    run(Command::new(source("release/data-directories.sh")).arg("check"))
}

#[test]
fn logs_are_forwarded_to_an_otlp_collector_and_to_opensearch() -> anyhow::Result<()> {
    require!(Root, Kubectl, Program("jq"), Program("curl"), Program("rotel-agent"), Peer("opensearch/bin"));
    isolate()?;
    // OpenSearch refuses to run as root, and other users may be unable to enter the target directory.
    let prefix = "/var/log/opensearch-installation";
    run(Command::new("mount").args(["--bind", "--mkdir"]).args(peer("opensearch")).arg(prefix))?;
    run(Command::new(source("monitoring/forwarding.sh"))
        .env("ROTEL", program("rotel-agent").context("rotel is not installed")?)
        .env("OPENSEARCH", format!("{prefix}/bin/opensearch"))
        .env("JAVA_HOME", format!("{prefix}/lib/jvm")))
}

/// Follows the example in docs/multicluster.md.
#[test]
fn the_example_cluster_set_fails_over_and_back() -> anyhow::Result<()> {
    require!(Root, Kubectl, WireGuard);
    isolate()?;
    let temporary = tempfile::tempdir()?;
    let (examples, dir) = (source("../../examples"), temporary.path().join("set"));
    let script = |line: &str| {
        run(Command::new(examples.join("clusterset.sh")).args(line.split(' ')).env("CLUSTERSET_DIR", &dir))
    };
    let kubectl = |line: &str| {
        let mut command = Command::new(program("kubectl").context("kubectl is not installed")?);
        output(command.args(line.split(' ')).env("KUBECONFIG", dir.join("kubeconfig")).current_dir(&examples))
    };
    let replicas_in_b = |expected: &str| {
        wait_for_value(&format!("cluster b runs {expected} replicas"), expected, || {
            kubectl("--context b -n shop get deployment web -o jsonpath={.status.readyReplicas}")
        })
    };
    let outcome = script("up").and_then(|()| {
        kubectl("--context a apply -f clusterset.yaml")?;
        replicas_in_b("2")?;
        wait_for("the exported Service responds", || {
            kubectl("--context b -n shop exec deployment/web -- wget -qO- web.shop.svc.clusterset.local")
        })?;
        script("cut c")?;
        replicas_in_b("3")?;
        script("heal c")?;
        replicas_in_b("2")
    });
    outcome.and(script("down"))
}

mod lifecycle {
    use super::*;

    /// This test is a shell script, so that it runs commands the way the documentation shows them. The
    /// script downloads Debian and then creates its own Linux namespaces.
    #[test]
    fn a_cluster_is_installed_upgraded_repaired_restored_and_removed() -> anyhow::Result<()> {
        require!(Root, Kubectl, Program("mmdebstrap"), Program("weed"));
        run(&mut Command::new(source("machines/life.sh")))
    }

    #[test]
    fn rebooting_the_servers_in_turn_fails_no_request() -> anyhow::Result<()> {
        require!(Root, Kubectl, Program("mmdebstrap"));
        run(&mut Command::new(source("machines/reboots.sh")))
    }

    #[test]
    fn machines_share_the_cluster_wide_settings() -> anyhow::Result<()> {
        require!(Root, Kubectl, Program("mmdebstrap"));
        run(&mut Command::new(source("machines/settings.sh")))
    }

    #[test]
    fn nodes_follow_a_restored_cluster() -> anyhow::Result<()> {
        require!(Root, Kubectl, WireGuard, Program("mmdebstrap"));
        run(&mut Command::new(source("machines/restore.sh")))
    }
}

mod matrix {
    use super::*;

    #[test]
    fn clients_recover_from_every_fault_of_one_machine_and_doctor_names_it() -> anyhow::Result<()> {
        require!(Root, Kubectl, Program("mmdebstrap"), Program("cc"), Program("mkfs.ext4"), Program("tc"));
        run(&mut Command::new(source("machines/matrix.sh")))
    }
}

mod disaster_recovery {
    use super::*;

    #[test]
    fn the_disaster_recovery_page_recovers_from_every_symptom() -> anyhow::Result<()> {
        require!(Root, Kubectl, Program("mmdebstrap"), Program("cc"));
        run(Command::new(source("machines/recovery.sh")).env_remove("SEED"))
    }
}

mod volume_recovery {
    use super::*;

    #[test]
    fn postgresql_survives_a_move_and_the_loss_of_one_and_of_all_machines() -> anyhow::Result<()> {
        require!(Root, Kubectl, Program("mmdebstrap"), Program("weed"));
        run(&mut Command::new(source("machines/volumes.sh")))
    }
}

mod container {
    use super::*;

    #[test]
    fn the_container_image_runs_a_cluster_that_survives_restarts() -> anyhow::Result<()> {
        require!(Root, Kubectl, Program("mmdebstrap"), Program("podman"));
        run(&mut Command::new(source("release/container.sh")))
    }
}

mod parity {
    use super::*;

    #[test]
    fn the_cases_pass_on_kontiki_and_on_the_reference() -> anyhow::Result<()> {
        require!(Root, Ipv6, Kubectl, Program("jq"), Peer("reference/bin/etcd"), Peer("containerd"));
        // Clusters that a developer has left running may have an older binary.
        let unused = tempfile::tempdir()?;
        [&["run"][..], &["run", "--restart"]].into_iter().try_for_each(|arguments| {
            run(Command::new(source("../parity/parity"))
                .args(arguments)
                .env("KONTIKI_PARITY_DIR", unused.path()))
        })
    }
}

mod kubelet {
    use super::*;

    #[test]
    fn pods_run_as_on_a_kubelet_with_containerd_and_runc() -> anyhow::Result<()> {
        require!(Root, Program("cc"), Peer("reference/bin"), Peer("containerd"), Peer("usr/sbin/runc"));
        run(&mut Command::new(source("../parity/pods/run.py")))
    }
}

mod controller_manager {
    use super::*;

    #[test]
    fn controllers_act_as_those_of_kube_controller_manager() -> anyhow::Result<()> {
        require!(Root, Program("curl"), Peer("reference/bin"));
        run(&mut Command::new(source("../parity/controllers/run.py")))
    }

    #[test]
    fn scripts_have_the_results_of_kube_controller_manager() -> anyhow::Result<()> {
        require!(Root, Program("curl"), Peer("reference/bin"));
        run(&mut Command::new(source("../parity/controllers/scripted/run.py")))
    }
}

mod api_server {
    use super::*;

    #[test]
    fn updates_have_the_results_of_kube_apiserver() -> anyhow::Result<()> {
        require!(Root, Program("curl"), Peer("reference/bin"));
        run(&mut Command::new(source("../parity/updates/run.py")))
    }
}

mod console {
    use super::*;

    /// Saves a screenshot of every view to the directory named by `SHOTS`.
    #[test]
    fn the_console_passes_its_checks_and_its_story_in_a_browser() -> anyhow::Result<()> {
        require!(Root, Kubectl, Program("chromium"), Program("node"), Program("npm"));
        let mut cluster = Cluster::new(&kontiki()?, &env::temp_dir())?;
        let (web, pages) = (source("../../control-plane/console/web"), cluster.dir().join("pages"));
        // This installs Playwright and the other tools, so it needs the machine's network.
        run(Command::new(web.join("build.sh")).arg(&pages))?;
        for script in ["check", "test"] {
            run(Command::new("npm").args(["run", "--silent", script]).current_dir(&web))?;
        }
        isolate()?;
        // `make` embeds the console pages in the binary. A plain Cargo build serves them from a directory.
        let pages = env::var_os("KONTIKI_CONSOLE_FILES").is_none().then_some(("KONTIKI_CONSOLE_DIR", &pages));
        let image = build_hello(cluster.binary(), cluster.dir(), 1)?;
        run(cluster
            .command(&["up", "--servers", "3", "--agents", "2"])
            .arg("--image")
            .arg(image)
            .envs(pages))?;
        let story = run(Command::new("node")
            .arg(source("console/story.mjs"))
            .env("WORKDIR", cluster.dir())
            .envs(pages));
        cluster.keep_dir(story.is_err());
        story.with_context(|| format!("logs and screenshots are in {}", cluster.dir().display()))
    }
}

mod upstream {
    use super::*;

    #[test]
    fn the_kubernetes_mixin_rules_have_data_and_alert() -> anyhow::Result<()> {
        const RULES: &str = "kube-prometheus/manifests/kubernetesControlPlane-prometheusRule.yaml";
        require!(Root, Kubectl, Program("jq"), Program("prometheus"), Program("promtool"), Peer(RULES));
        isolate()?;
        run(Command::new(source("monitoring/mixin.sh")).args(peer(RULES)))
    }
}
