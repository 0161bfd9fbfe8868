//! End-to-end CRI tests with real containers. Skipped unless run as root.

use proto::cri::*;

use crate::support::{
    IMAGE, TIMEOUT, host_mount, in_a_pod, on_a_node, run, sandbox_with, shell, strings, until, with,
};

#[test]
fn the_container_lifecycle_works_through_cri() {
    in_a_pod("life", async |node, pod| {
        let images = node.images.list_images(ListImagesRequest::default()).await.unwrap().into_inner().images;
        assert_eq!(images[0].repo_tags, [IMAGE], "the images directory was imported");

        let mut config = shell(
            "main",
            "echo out $GREETING; echo err >&2; trap 'echo bye; exit 7' TERM; while :; do sleep 0.1; done",
        );
        config.envs = vec![KeyValue { key: "GREETING".into(), value: "hello".into() }];
        config.working_dir = "/made/up".into();
        let data = node.path("data");
        std::fs::create_dir(&data).unwrap();
        std::fs::write(data.join("file"), "from the host").unwrap();
        config.mounts = vec![Mount { readonly: true, ..host_mount("/data", &data) }];
        let resources = LinuxContainerResources {
            memory_limit_in_bytes: 64 << 20,
            cpu_shares: 512,
            cpu_quota: 50_000,
            cpu_period: 100_000,
            oom_score_adj: -998,
            ..LinuxContainerResources::default()
        };
        config.linux = Some(LinuxContainerConfig { resources: Some(resources), security_context: None });
        let id = node.create(pod, config).await;
        assert_eq!(node.status(&id).await.state, ContainerState::ContainerCreated as i32);
        node.start_container(&id).await;
        assert_eq!(node.status(&id).await.state, ContainerState::ContainerRunning as i32);

        let log = node.path("logs/life/main/0.log");
        node.wait_for_text(&log, "stdout F out hello").await;
        node.wait_for_text(&log, "stderr F err").await;

        assert_eq!(node.exec(&id, &["cat", "/data/file"]).await, ("from the host".into(), 0));
        assert_eq!(
            node.exec(&id, &["sh", "-c", "pwd; hostname; exit 3"]).await,
            ("/made/up\nlife\n".into(), 3)
        );
        assert_ne!(node.exec(&id, &["touch", "/data/new"]).await.1, 0, "the mount is read-only");
        assert_eq!(node.exec(&id, &["cat", "/etc/resolv.conf"]).await.0, "nameserver 10.96.0.10\n");
        let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
        assert_eq!(node.exec(&id, &["cat", "/etc/hosts"]).await, (hosts, 0));
        let (processes, _) = node.exec(&id, &["ps", "-o", "pid,args"]).await;
        assert!(processes.contains("    1 sh -c"), "an own process namespace: {processes}");
        let missing =
            ExecSyncRequest { container_id: id.clone(), cmd: strings(&["no-such-program"]), timeout: 5 };
        assert!(node.runtime.exec_sync(missing).await.unwrap_err().message().contains("not found"));
        let cmd = strings(&["sh", "-c", "sleep 6000; true"]);
        let slow = ExecSyncRequest { container_id: id.clone(), cmd, timeout: 1 };
        assert_eq!(node.runtime.exec_sync(slow).await.unwrap_err().code(), tonic::Code::DeadlineExceeded);
        until("the command and its child are killed", async || {
            !node.exec(&id, &["ps", "-o", "args"]).await.0.contains("sleep 6000")
        })
        .await;

        let request = ContainerStatsRequest { container_id: id.clone() };
        let stats = node.runtime.container_stats(request).await.unwrap().into_inner().stats.unwrap();
        let memory = stats.memory.unwrap();
        assert!(memory.working_set_bytes.unwrap().value > 0);
        assert!(memory.available_bytes.unwrap().value < 64 << 20, "the limit is set");
        assert!(stats.cpu.unwrap().usage_core_nano_seconds.unwrap().value > 0);
        assert!(stats.writable_layer.unwrap().used_bytes.unwrap().value > 0);

        std::fs::rename(&log, log.with_extension("1")).unwrap();
        let reopen = ReopenContainerLogRequest { container_id: id.clone() };
        node.runtime.reopen_container_log(reopen.clone()).await.unwrap();

        node.stop_container(&id, 10).await;
        let status = node.status(&id).await;
        assert_eq!((status.exit_code, status.reason.as_str()), (7, "Error"), "asked first, not killed");
        assert!(status.finished_at >= status.started_at && status.started_at > status.created_at);
        assert!(node.wait_for_text(&log, "bye").await.lines().count() == 1, "the rotated log is left alone");
        assert!(node.runtime.reopen_container_log(reopen).await.is_err(), "the container has exited");

        let listed = node.runtime.list_container_stats(ListContainerStatsRequest::default()).await.unwrap();
        let exited = listed.into_inner().stats.remove(0);
        assert!(exited.cpu.is_none() && exited.memory.is_none() && exited.writable_layer.is_some());
        // Even the first request for a pod has a rate.
        let request = PodSandboxStatsRequest { pod_sandbox_id: pod.into() };
        let stats = node.runtime.pod_sandbox_stats(request).await.unwrap().into_inner().stats.unwrap();
        assert!(stats.linux.unwrap().cpu.unwrap().usage_nano_cores.is_some());

        let remove = RemoveContainerRequest { container_id: id.clone() };
        node.runtime.remove_container(remove.clone()).await.unwrap();
        node.runtime.remove_container(remove).await.unwrap();
    });
}

#[test]
fn killing_the_runtime_stops_no_container() {
    in_a_pod("kill", async |node, pod| {
        let counter = node
            .run_container(
                pod,
                shell("counter", "i=0; while :; do echo tick $i; i=$((i+1)); sleep 0.05; done"),
            )
            .await;
        let mortal = node
            .run_container(pod, shell("mortal", "while [ ! -e /stop ]; do sleep 0.05; done; exit 42"))
            .await;
        let before = node.details(&counter).await["pid"].clone();
        let address = node.addresses(pod).await;

        node.kill_and_restart().await;

        assert_eq!(node.details(&counter).await["pid"], before);
        assert_eq!(node.status(&counter).await.state, ContainerState::ContainerRunning as i32);
        assert_eq!(node.addresses(pod).await, address);
        let log = node.path("logs/kill/counter/0.log");
        let lines = std::fs::read_to_string(&log).unwrap().lines().count();
        node.wait_for_text(&log, &format!("tick {}", lines + 5)).await;

        // The restarted runtime receives container exit events from the shim that it reconnected to.
        let mut events = node.runtime.get_container_events(GetEventsRequest {}).await.unwrap().into_inner();
        // The container can see the file and exit first, which kills `touch`.
        assert!(matches!(node.exec(&mortal, &["touch", "/stop"]).await.1, 0 | 137));
        let event = tokio::time::timeout(TIMEOUT, events.message()).await.unwrap().unwrap().unwrap();
        assert_eq!(event.container_id, mortal);
        assert_eq!(event.container_event_type, ContainerEventType::ContainerStoppedEvent as i32);
        assert_eq!(node.status(&mortal).await.exit_code, 42);

        // A container that exits while the runtime is down is reported after the restart.
        let brief = node.run_container(pod, shell("brief", "sleep 0.3; exit 5")).await;
        node.kill_and_restart().await;
        assert_eq!(node.wait_exited(&brief).await.exit_code, 5);
    });
}

#[test]
fn a_lost_shim_is_reported_and_cleaned_up() {
    in_a_pod("lost", async |node, pod| {
        let id = node.run_container(pod, shell("main", "sleep 1000")).await;
        let shim = node.shim_pid(pod).await;
        let shim = rustix::process::Pid::from_raw(shim as i32).unwrap();
        rustix::process::kill_process(shim, rustix::process::Signal::KILL).unwrap();
        let status = node.wait_exited(&id).await;
        assert_eq!(status.exit_code, 255, "nobody knows how it ended");
        assert_eq!(status.reason, "Unknown");
        let stop = proto::cri::StopPodSandboxRequest { pod_sandbox_id: pod.into() };
        node.runtime.stop_pod_sandbox(stop).await.unwrap();
        assert_eq!(node.addresses(pod).await, "");
    });
}

#[test]
fn shims_share_a_template_and_outlive_it() {
    on_a_node("template", async |node| {
        let mut pods = Vec::new();
        for name in ["first", "second"] {
            let pod = node.run_pod(&node.pod(name)).await;
            let shim = node.shim_pid(&pod).await;
            let read = |file: &str| std::fs::read_to_string(format!("/proc/{shim}/{file}")).unwrap();
            assert!(read("cmdline").ends_with(&format!("{pod}/shim.json\0")), "{:?}", read("cmdline"));
            let parent: i32 = read("stat").split(' ').nth(3).unwrap().parse().unwrap();
            pods.push((pod, parent));
        }
        let template = pods[0].1;
        assert_eq!(pods[1].1, template);
        let arguments = std::fs::read_to_string(format!("/proc/{template}/cmdline")).unwrap();
        assert!(arguments.split('\0').any(|argument| argument == "template"), "{arguments:?}");
        let pid = rustix::process::Pid::from_raw(template).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
        let runs = || {
            std::fs::read_to_string(format!("/proc/{template}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
        };
        until("the template has exited", async || !runs()).await;

        let third = node.run_pod(&node.pod("third")).await;
        assert_eq!(node.run_to_exit(&pods[0].0, shell("main", "exit 5")).await.exit_code, 5);
        for pod in [&pods[0].0, &pods[1].0, &third] {
            node.remove_pod(pod).await;
        }
    });
}

#[test]
fn pods_reach_each_other_and_the_node() {
    on_a_node("net", async |node| {
        let (first, mut second) = (node.pod("first"), node.pod("second"));
        second.port_mappings =
            vec![PortMapping { container_port: 8080, host_port: 18080, ..PortMapping::default() }];
        let (one, two) = (node.run_pod(&first).await, node.run_pod(&second).await);
        let (from, to) = (node.addresses(&one).await, node.addresses(&two).await);
        assert_ne!(from, to);
        let client = node.run_container(&one, shell("client", "sleep 1000")).await;
        let mut web = shell("web", "");
        web.command.clear();
        let server = node.run_container(&two, web).await;
        assert_eq!(node.exec(&client, &["ping", "-c", "1", "-W", "5", &to]).await.1, 0);
        assert_eq!(node.exec(&client, &["ping", "-c", "1", "-W", "5", "10.77.0.1"]).await.1, 0, "the node");
        node.wait_for_text(&node.path("logs/second/web/0.log"), "listening").await;
        let url = format!("http://{to}:8080/hostname");
        let expected = ("second\n".to_owned(), 0);
        until("the server responds", async || node.exec(&client, &["wget", "-qO-", &url]).await == expected)
            .await;
        assert!(run("busybox", &["ping", "-c", "1", "-W", "5", &to]), "from the node");
        let through_host_port = ["wget", "-qO-", "http://10.77.0.1:18080/version"];
        assert!(run("busybox", &through_host_port), "the host port leads to the pod");
        assert_eq!(node.exec(&client, &through_host_port).await, ("1\n".into(), 0), "also for other pods");
        let through_localhost = ["20", "busybox", "wget", "-qO-", "http://127.0.0.1:18080/version"];
        assert!(run("timeout", &through_localhost), "also on localhost, without a service proxy");
        // The server's script exits immediately on SIGTERM.
        node.stop_container(&server, 20).await;
        assert_eq!(node.status(&server).await.exit_code, 0, "it was not killed after the grace period");
        node.remove_pod(&one).await;
        node.remove_pod(&two).await;
    });
}

#[test]
fn pods_share_the_requested_namespaces() {
    on_a_node("share", async |node| {
        let options = NamespaceOption { pid: NamespaceMode::Pod.into(), ..NamespaceOption::default() };
        let mut sandbox = sandbox_with(node, "share", &options);
        sandbox.linux.as_mut().unwrap().sysctls =
            [("net.ipv4.ip_unprivileged_port_start".into(), "80".into())].into();
        let pod = node.run_pod(&sandbox).await;
        let with_options = |config: ContainerConfig| {
            let security = LinuxContainerSecurityContext {
                namespace_options: Some(options.clone()),
                run_as_user: Some(Int64Value { value: 1000 }),
                ..LinuxContainerSecurityContext::default()
            };
            with(config, security)
        };
        let one = node.run_container(&pod, with_options(shell("one", "sleep 4711"))).await;
        let two = node.run_container(&pod, with_options(shell("two", "sleep 4712"))).await;
        let (processes, _) = node.exec(&two, &["ps", "-o", "user,args"]).await;
        assert!(processes.contains("sleep 4711") && processes.contains("1000"), "{processes}");
        let (value, _) = node.exec(&one, &["cat", "/proc/sys/net/ipv4/ip_unprivileged_port_start"]).await;
        assert_eq!(value, "80\n");
        node.stop_container(&one, 1).await;
        node.remove_pod(&pod).await;

        let options = NamespaceOption {
            network: NamespaceMode::Node.into(),
            pid: NamespaceMode::Node.into(),
            ipc: NamespaceMode::Node.into(),
            ..NamespaceOption::default()
        };
        let on_host = sandbox_with(node, "host", &options);
        let pod = node.run_pod(&on_host).await;
        let security = LinuxContainerSecurityContext {
            namespace_options: Some(options),
            privileged: true,
            ..LinuxContainerSecurityContext::default()
        };
        // Exec stays in the host's namespace even though the init process leaves it.
        let script = "exec busybox unshare -n sh -c 'touch /left; sleep 4713'";
        let id = node.run_container(&pod, with(shell("main", script), security)).await;
        node.exec(&id, &["sh", "-c", "until test -e /left; do sleep 0.1; done"]).await;
        let (network, _) = node.exec(&id, &["readlink", "/proc/self/ns/net"]).await;
        assert_eq!(network.trim(), std::fs::read_link("/proc/thread-self/ns/net").unwrap().to_str().unwrap());
        assert!(node.exec(&id, &["ps", "-o", "args"]).await.0.contains("kontiki-cri serve"));
        node.remove_pod(&pod).await;
    });
}

#[test]
fn running_out_of_memory_has_a_reason() {
    in_a_pod("oom", async |node, pod| {
        let mut config = shell("main", "x=0123456789; while :; do x=$x$x; done");
        let resources =
            LinuxContainerResources { memory_limit_in_bytes: 16 << 20, ..LinuxContainerResources::default() };
        config.linux = Some(LinuxContainerConfig { resources: Some(resources), security_context: None });
        let status = node.run_to_exit(pod, config).await;
        assert_eq!((status.exit_code, status.reason.as_str()), (137, "OOMKilled"));
    });
}

#[test]
fn an_exec_failure_is_a_start_error() {
    on_a_node("start", async |node| {
        for (name, processes) in [("own", NamespaceMode::Container), ("shared", NamespaceMode::Pod)] {
            let options = NamespaceOption { pid: processes.into(), ..NamespaceOption::default() };
            let sandbox = sandbox_with(node, name, &options);
            let pod = node.run_pod(&sandbox).await;
            let container = |name: &str, command: &[&str]| {
                let mut config = shell(name, "true");
                config.command = strings(command);
                let security = config.linux.get_or_insert_default().security_context.get_or_insert_default();
                security.namespace_options = Some(options.clone());
                config
            };
            for (name, program, reason) in [
                ("missing", "/no/such/program", "No such file or directory"),
                ("unknown", "no-such-program", "executable file not found in $PATH"),
                ("directory", "/bin", "Permission denied"),
            ] {
                let why = node.fail_to_start(&pod, container(name, &[program])).await;
                assert!(why.contains(&format!("exec: {program:?}: {reason}")), "{why}");
            }
            node.wait_for_text(&node.path(&format!("logs/{name}/missing/0.log")), "/no/such/program").await;
            // A command that itself exits with 128 is not a start error.
            let status = node.run_to_exit(&pod, container("ran", &["sh", "-c", "exit 128"])).await;
            assert_eq!(
                (status.exit_code, status.reason.as_str(), status.message.as_str()),
                (128, "Error", "")
            );
            node.remove_pod(&pod).await;
        }
    });
}

#[test]
fn invalid_requests_return_descriptive_errors() {
    on_a_node("err", async |node| {
        let sandbox = node.pod("err");
        let pod = node.run_pod(&sandbox).await;
        let again = RunPodSandboxRequest { config: Some(sandbox.clone()), runtime_handler: String::new() };
        let error = node.runtime.run_pod_sandbox(again).await.unwrap_err();
        assert!(error.message().contains("is reserved"), "{error}");
        let mut config = shell("main", "true");
        config.image = Some(ImageSpec { image: "no-such-image".into(), ..ImageSpec::default() });
        assert_eq!(node.try_create(&pod, config).await.unwrap_err().code(), tonic::Code::NotFound);
        // The failed creation released the container name, so the name can be used again.
        let status = node.run_to_exit(&pod, shell("main", "exit 0")).await;
        assert_eq!((status.exit_code, status.reason.as_str()), (0, "Completed"));
        let request = PullImageRequest {
            image: Some(ImageSpec { image: "127.0.0.1:1/app:1".into(), ..ImageSpec::default() }),
            ..PullImageRequest::default()
        };
        let error = node.images.pull_image(request).await.unwrap_err();
        assert_eq!(error.code(), tonic::Code::Unavailable, "{error}");
        assert!(error.message().contains("failed to pull and unpack image \"127.0.0.1:1/app:1\""), "{error}");
        node.remove_pod(&pod).await;
    });
}

#[test]
fn purging_removes_every_pod_and_the_network() {
    on_a_node("purge", async |node| {
        let pod = node.run_pod(&node.pod("purge")).await;
        node.run_container(&pod, shell("main", "sleep 1000")).await;
        node.purge();
        let links = std::process::Command::new("ip").args(["-o", "link"]).output().unwrap().stdout;
        assert!(!String::from_utf8_lossy(&links).contains(": kv"), "the veth is gone");
    });
}

#[test]
fn removing_an_image_frees_its_layers_unless_a_container_uses_them() {
    for is_used in [false, true] {
        in_a_pod("rmi", async |node, pod| {
            if is_used {
                node.create(pod, shell("main", "true")).await;
            }
            let image = Some(ImageSpec { image: IMAGE.into(), ..ImageSpec::default() });
            // The CRI requires removal to be idempotent.
            for _ in 0..2 {
                node.images.remove_image(RemoveImageRequest { image: image.clone() }).await.unwrap();
            }
            let listed = node.images.list_images(ListImagesRequest::default()).await.unwrap().into_inner();
            assert!(listed.images.is_empty(), "{listed:?}");
            let usage = node.images.image_fs_info(ImageFsInfoRequest {}).await.unwrap().into_inner();
            let root = &usage.image_filesystems[0].fs_id.as_ref().unwrap().mountpoint;
            assert_eq!(std::fs::read_dir(format!("{root}/layers")).unwrap().next().is_some(), is_used);
        });
    }
}

#[test]
fn lists_omit_large_metadata_but_identify_the_pod() {
    on_a_node("metadata", async |node| {
        let mut config = node.pod("metadata");
        config.labels.extend((0..10_000).map(|number| (format!("l{number}"), String::new())));
        config.labels.insert("io.kubernetes.pod.uid".into(), "uid-metadata".into());
        config.annotations.insert("large".into(), "a".repeat(200 << 10));
        config.annotations.insert("small".into(), "a".into());
        let pod = node.run_pod(&config).await;

        let list = node.runtime.list_pod_sandbox(ListPodSandboxRequest::default()).await.unwrap();
        let listed = list.into_inner().items.remove(0);
        assert_eq!(listed.labels["io.kubernetes.pod.uid"], "uid-metadata");
        assert!(listed.labels.len() < 1_000 && listed.annotations.keys().eq(["small"]));
        let stats = node.runtime.list_pod_sandbox_stats(ListPodSandboxStatsRequest::default()).await.unwrap();
        let attributes = stats.into_inner().stats.remove(0).attributes.unwrap();
        assert_eq!((attributes.labels, attributes.annotations), (listed.labels, listed.annotations));

        let request = PodSandboxStatusRequest { pod_sandbox_id: pod.clone(), verbose: false };
        let status = node.runtime.pod_sandbox_status(request).await.unwrap().into_inner().status.unwrap();
        assert!(status.labels == config.labels && status.annotations == config.annotations);
        node.remove_pod(&pod).await;
    });
}

#[test]
fn a_stopped_sandbox_has_no_stats() {
    in_a_pod("stopped", async |node, pod| {
        node.runtime.stop_pod_sandbox(StopPodSandboxRequest { pod_sandbox_id: pod.into() }).await.unwrap();
        let stats =
            node.runtime.pod_sandbox_stats(PodSandboxStatsRequest { pod_sandbox_id: pod.into() }).await;
        assert_eq!(stats.unwrap_err().code(), tonic::Code::Unavailable);
    });
}
