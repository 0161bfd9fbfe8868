//! Behavior that manifests and CRI clients expect from containerd and runc.

use std::path::Path;

use nix::sys::signal::{SigHandler, SigSet, Signal, signal};
use proto::cri::*;

use crate::support::{TIMEOUT, host_mount, in_a_pod, on_a_node, sandbox_with, shell, strings, with};

#[test]
fn a_non_root_container_can_bind_port_80() {
    in_a_pod("low", async |node, pod| {
        let run_as_user = Some(Int64Value { value: 1000 });
        let security = LinuxContainerSecurityContext { run_as_user, ..Default::default() };
        assert_eq!(node.run_to_exit(pod, with(shell("main", "httpd -p 80"), security)).await.exit_code, 0);
    });
}

#[test]
fn a_volume_can_replace_a_device() {
    in_a_pod("over", async |node, pod| {
        let security = LinuxContainerSecurityContext { privileged: true, ..Default::default() };
        let mut config = with(shell("main", "sleep 1000"), security);
        std::fs::write(node.path("file"), "text").unwrap();
        config.mounts = vec![
            host_mount("/dev/kmsg", Path::new("/dev/kmsg")),
            host_mount("/dev/random", &node.path("file")),
            host_mount("/dev/stderr", &node.path("file")),
        ];
        let id = node.run_container(pod, config).await;
        let script = "test -c /dev/kmsg && test -f /dev/random && cat /dev/random /dev/stderr";
        assert_eq!(node.exec(&id, &["sh", "-c", script]).await, ("texttext".into(), 0));
    });
}

#[test]
fn a_mount_path_can_leave_a_missing_directory() {
    in_a_pod("dots", async |node, pod| {
        std::fs::write(node.path("file"), "text").unwrap();
        let mounts = vec![host_mount("/a/b/../c", &node.path("file"))];
        let config = ContainerConfig { mounts, ..shell("main", "test -s /a/c && test ! -e /a/b") };
        assert_eq!(node.run_to_exit(pod, config).await.exit_code, 0);

        let mounts = vec![host_mount("/a/../proc/sys", &node.path("inner"))];
        let error = node.fail_to_start(pod, ContainerConfig { mounts, ..shell("proc", "true") }).await;
        assert!(error.contains("not allowed in /proc"), "{error}");
    });
}

#[test]
fn a_failed_mount_names_its_path_and_cause() {
    in_a_pod("cause", async |node, pod| {
        let outer = Mount { readonly: true, ..host_mount("/outer", &node.path("outer")) };
        let mounts = vec![outer, host_mount("/outer/inner", &node.path("inner"))];
        let error = node.fail_to_start(pod, ContainerConfig { mounts, ..shell("main", "true") }).await;
        assert!(error.contains("/outer/inner: Read-only file system"), "{error}");
        for (name, path) in [("at", "/proc"), ("below", "/proc/sys"), ("net", "/proc/net/dev")] {
            let mounts = vec![host_mount(path, &node.path("inner"))];
            let error = node.fail_to_start(pod, ContainerConfig { mounts, ..shell(name, "true") }).await;
            assert!(error.contains("not allowed in /proc"), "{error}");
        }
        std::os::unix::fs::symlink("/proc/sys", node.path("outer/link")).unwrap();
        let mounts =
            vec![host_mount("/outer", &node.path("outer")), host_mount("/outer/link", &node.path("inner"))];
        let error = node.fail_to_start(pod, ContainerConfig { mounts, ..shell("link", "true") }).await;
        assert!(error.contains("not allowed in /proc"), "{error}");
    });
}

#[test]
fn a_string_that_the_kernel_cannot_take_is_a_start_error() {
    on_a_node("nul", async |node| {
        let plain = || shell("", "true");
        let variable = |key: &str, value: &str| ContainerConfig {
            envs: vec![KeyValue { key: key.into(), value: value.into() }],
            ..plain()
        };
        let mount =
            |path: &str| ContainerConfig { mounts: vec![host_mount(path, node.directory.path())], ..plain() };
        let rows = [
            (variable("A", "secret\0"), r#"invalid environment variable "A": contains nul byte (\x00)"#),
            (variable("A\0", "secret"), "contains nul byte"),
            (variable("", "secret"), "name cannot be empty"),
            (ContainerConfig { command: strings(&["s\0h"]), ..plain() }, "nul byte"),
            (ContainerConfig { args: strings(&["secret\0"]), ..plain() }, "nul byte"),
            (ContainerConfig { working_dir: "/a\0b".into(), ..plain() }, "NUL byte"),
            (mount("/a\0b"), "failed to"),
            (mount("/a\0b/../c\0d/e"), "failed to"),
        ];
        for (name, pid) in [("own", NamespaceMode::Container), ("shared", NamespaceMode::Pod)] {
            let options = NamespaceOption { pid: pid.into(), ..NamespaceOption::default() };
            let pod = node.run_pod(&sandbox_with(node, name, &options)).await;
            for (number, (config, expected)) in rows.iter().enumerate() {
                let metadata = Some(ContainerMetadata { name: format!("c{number}"), attempt: 0 });
                let config =
                    ContainerConfig { metadata, log_path: format!("{number}.log"), ..config.clone() };
                let why = tokio::time::timeout(TIMEOUT, node.fail_to_start(&pod, config)).await.unwrap();
                assert!(why.contains(expected) && !why.contains("secret"), "{name} {number}: {why}");
            }
            node.remove_pod(&pod).await;
        }
    });
}

#[test]
fn a_hostname_is_optional_and_contradictory_requests_are_refused() {
    on_a_node("valid", async |node| {
        let pod =
            node.run_pod(&PodSandboxConfig { hostname: String::new(), ..node.pod(&"n".repeat(65)) }).await;
        let writable = Mount { recursive_read_only: true, ..host_mount("/mnt", &node.path("volume")) };
        let propagation = MountPropagation::PropagationHostToContainer.into();
        let propagating = Mount { readonly: true, propagation, ..writable.clone() };
        let group = LinuxContainerSecurityContext {
            run_as_group: Some(Int64Value { value: 7 }),
            ..Default::default()
        };
        let mounting = |mount| ContainerConfig { mounts: vec![mount], ..shell("main", "true") };
        for config in [mounting(writable), mounting(propagating), with(shell("main", "true"), group)] {
            assert_eq!(node.try_create(&pod, config).await.unwrap_err().code(), tonic::Code::InvalidArgument);
        }
        node.remove_pod(&pod).await;
    });
}

#[test]
fn only_the_nvidia_handler_injects_visible_gpus() {
    on_a_node("alias", async |node| {
        let devices = serde_json::json!([{"name": "0", "containerEdits": {"env": ["GPU=7"]}}]);
        let spec = serde_json::json!({"cdiVersion": "0.7.0", "kind": "nvidia.com/gpu", "devices": devices});
        std::fs::create_dir(node.path("cdi")).unwrap();
        std::fs::write(node.path("cdi/nvidia.json"), spec.to_string()).unwrap();
        for (handler, exit_code) in [("runc", 0), ("nvidia", 7)] {
            let pod = node.run_pod_with_handler(&node.pod(handler), handler).await;
            let envs = vec![KeyValue { key: "NVIDIA_VISIBLE_DEVICES".into(), value: "0".into() }];
            let config = ContainerConfig { envs, ..shell("main", "exit ${GPU:-0}") };
            assert_eq!(node.run_to_exit(&pod, config).await.exit_code, exit_code);
            node.remove_pod(&pod).await;
        }
        let request =
            RunPodSandboxRequest { config: Some(node.pod("runsc")), runtime_handler: "runsc".into() };
        node.runtime.run_pod_sandbox(request).await.unwrap_err();
    });
}

#[test]
fn a_working_directory_is_created_inside_a_volume() {
    in_a_pod("cwd", async |node, pod| {
        let mounts = vec![host_mount("/volume", &node.path("volume"))];
        let config =
            ContainerConfig { mounts, working_dir: "/volume/a/b".into(), ..shell("main", ": >file") };
        assert_eq!(node.run_to_exit(pod, config).await.exit_code, 0);
        assert!(node.path("volume/a/b/file").exists());
        let config = ContainerConfig { working_dir: "/a/../b".into(), ..shell("dots", "test . -ef /b") };
        assert_eq!(node.run_to_exit(pod, config).await.exit_code, 0);
    });
}

#[test]
fn a_read_only_root_includes_the_hostname_file() {
    in_a_pod("etc", async |node, pod| {
        let security = LinuxContainerSecurityContext { readonly_rootfs: true, ..Default::default() };
        let script = "test -f /etc/hostname && ! (echo >/etc/hostname)";
        assert_eq!(node.run_to_exit(pod, with(shell("main", script), security)).await.exit_code, 0);
    });
}

#[test]
fn the_status_keeps_the_image_name_that_the_pod_specified() {
    in_a_pod("name", async |node, pod| {
        let mut config = shell("main", "true");
        config.image.as_mut().unwrap().user_specified_image = "app:1".into();
        assert_eq!(node.run_to_exit(pod, config).await.image.unwrap().user_specified_image, "app:1");
    });
}

#[test]
fn a_container_cannot_open_the_console_of_the_host() {
    in_a_pod("console", async |node, pod| {
        let script = "mknod /dev/host c 5 1 && (: >/dev/host) 2>&1 | grep 'not permitted'";
        assert_eq!(node.run_to_exit(pod, shell("main", script)).await.exit_code, 0);
    });
}

#[test]
fn containers_share_the_pod_pid_namespace_by_default() {
    on_a_node("piddef", async |node| {
        let mut sandbox = node.pod("default");
        sandbox.linux.as_mut().unwrap().security_context = None;
        let pod = node.run_pod(&sandbox).await;
        let id = node.run_container(&pod, shell("main", "exec sleep 1000")).await;
        node.stop_container(&id, 20).await;
        assert_eq!(node.status(&id).await.exit_code, 143, "PID 1 would have ignored SIGTERM");
        node.remove_pod(&pod).await;
    });
}

#[test]
#[expect(unsafe_code, reason = "the runtime must inherit an ignored signal")]
fn a_container_has_default_signals_and_restricted_device_directories() {
    // SAFETY: ignoring a signal installs no handler.
    unsafe { signal(Signal::SIGXFSZ, SigHandler::SigIgn) }.unwrap();
    SigSet::from(Signal::SIGXCPU).thread_block().unwrap();
    in_a_pod("clean", async |node, pod| {
        let devices = vec![Device {
            container_path: "/dev/a/b".into(),
            host_path: "/dev/null".into(),
            permissions: "rw".into(),
        }];
        let id = node.run_container(pod, ContainerConfig { devices, ..shell("main", "sleep 1000") }).await;
        assert_eq!(node.exec(&id, &["stat", "-c", "%a", "/dev/a"]).await, ("755\n".into(), 0));
        for path in ["/proc/1/status", "/proc/self/status"] {
            let (status, _) = node.exec(&id, &["cat", path]).await;
            // The shell itself may change the first 20 signals.
            for set in ["SigIgn", "SigBlk"] {
                assert!(status.contains(&format!("{set}:\t00000000000")), "{status}");
            }
        }
    });
}

#[test]
fn a_background_process_of_a_hook_survives_writing_output() {
    in_a_pod("hook", async |node, pod| {
        let id = node.run_container(pod, shell("main", "sleep 1000")).await;
        let hook = "(until test -e /dev/shm/go; do sleep 1; done; echo late && echo >/dev/shm/done) &";
        let check = "echo >/dev/shm/go; until test -e /dev/shm/done; do sleep 1; done";
        for script in [hook, check] {
            assert_eq!(node.exec(&id, &["sh", "-c", script]).await, (String::new(), 0));
        }
    });
}

#[test]
fn a_container_that_reopens_its_terminal_keeps_its_output() {
    in_a_pod("reopen", async |node, pod| {
        let script = "exec </dev/null >/dev/null 2>&1; sleep 1; echo reopened >/dev/pts/0";
        let status = node.run_to_exit(pod, ContainerConfig { tty: true, ..shell("main", script) }).await;
        assert_eq!(status.exit_code, 0);
        node.wait_for_text(&node.path("logs/reopen/main/0.log"), "reopened").await;
    });
}

#[test]
fn a_sandbox_without_its_pause_process_is_not_ready() {
    on_a_node("nopause", async |node| {
        let mut sandbox = node.pod("default");
        sandbox.linux.as_mut().unwrap().security_context = None;
        let pod = node.run_pod(&sandbox).await;
        let request = proto::cri::PodSandboxStatusRequest { pod_sandbox_id: pod.clone(), verbose: true };
        let status = node.runtime.pod_sandbox_status(request.clone()).await.unwrap().into_inner();
        let details: serde_json::Value = serde_json::from_str(&status.info["info"]).unwrap();
        let pause = rustix::process::Pid::from_raw(details["pausePid"].as_i64().unwrap() as i32).unwrap();
        rustix::process::kill_process(pause, rustix::process::Signal::KILL).unwrap();
        crate::support::until("the sandbox is not ready", async || {
            let status = node.runtime.pod_sandbox_status(request.clone()).await.unwrap().into_inner();
            status.status.unwrap().state() == proto::cri::PodSandboxState::SandboxNotready
        })
        .await;
        node.remove_pod(&pod).await;
    });
}

#[test]
fn a_seccomp_profile_need_not_allow_the_calls_that_start_a_process() {
    on_a_node("strict", async |node| {
        let rule = serde_json::json!({"names": ["setsid", "socketpair"], "action": "SCMP_ACT_ERRNO"});
        let profile = serde_json::json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [rule]});
        std::fs::write(node.path("profile"), profile.to_string()).unwrap();
        let options = NamespaceOption { pid: NamespaceMode::Pod.into(), ..NamespaceOption::default() };
        let pod = node.run_pod(&sandbox_with(node, "strict", &options)).await;
        let security = LinuxContainerSecurityContext {
            namespace_options: Some(options),
            seccomp: Some(SecurityProfile {
                profile_type: security_profile::ProfileType::Localhost.into(),
                localhost_ref: node.path("profile").display().to_string(),
            }),
            capabilities: Some(Capability {
                drop_capabilities: strings(&["ALL"]),
                add_capabilities: strings(&["CHOWN", "KILL"]),
                add_ambient_capabilities: strings(&["KILL"]),
            }),
            ..Default::default()
        };
        for (no_new_privs, user) in [(true, 0), (true, 1000), (false, 0), (false, 1000)] {
            let run_as_user = Some(Int64Value { value: user });
            let security = LinuxContainerSecurityContext { no_new_privs, run_as_user, ..security.clone() };
            let named = |name: &str, script: &str| {
                with(shell(&format!("{name}-{no_new_privs}-{user}"), script), security.clone())
            };
            // The inheritable, permitted, effective, bounding and ambient sets. `CAP_CHOWN` is bit 0, and
            // `CAP_KILL` is bit 5.
            let sets = if user == 0 { "20 21 21 21 20" } else { "20 20 20 21 20" };
            let check = format!(
                "s=/proc/$$/status; grep -q 'Seccomp:.2' $s && grep -q 'NoNewPrivs:.{}' $s && \
                 set -- $(grep ^Cap $s | cut -f2 | sed 's/^0*//') && test \"$*\" = '{sets}'",
                u8::from(no_new_privs)
            );
            assert_eq!(node.run_to_exit(&pod, named("init", check.as_str())).await.exit_code, 0);
            let id = node.run_container(&pod, named("main", "sleep 1000")).await;
            assert_eq!(node.exec(&id, &["sh", "-c", &check]).await, (String::new(), 0));
        }
        node.remove_pod(&pod).await;
    });
}

#[test]
fn a_real_time_signal_ends_a_process_like_any_other() {
    in_a_pod("realtime", async |node, pod| {
        let id = node.run_container(pod, shell("main", "sleep 1000")).await;
        assert_eq!(node.exec(&id, &["sh", "-c", "kill -37 $$"]).await, (String::new(), 128 + 37));
    });
}

#[test]
fn a_file_of_unknown_format_is_not_run_as_a_script() {
    in_a_pod("format", async |node, pod| {
        use std::os::unix::fs::PermissionsExt;
        std::fs::write(node.path("file"), "true\n").unwrap();
        std::fs::set_permissions(node.path("file"), std::fs::Permissions::from_mode(0o755)).unwrap();
        let mounts = vec![host_mount("/file", &node.path("file"))];
        let (command, args) = (strings(&["/file"]), Vec::new());
        let why =
            node.fail_to_start(pod, ContainerConfig { command, args, mounts, ..shell("main", "") }).await;
        assert!(why.contains("Exec format error"), "{why}");
    });
}

#[test]
fn a_sysctl_can_name_the_interface_of_the_pod() {
    on_a_node("sysctl", async |node| {
        let mut sandbox = node.pod("default");
        sandbox.linux.as_mut().unwrap().sysctls =
            [("net.ipv4.conf.eth0.arp_ignore".into(), "2".into())].into();
        let pod = node.run_pod(&sandbox).await;
        let script = "exit $(cat /proc/sys/net/ipv4/conf/eth0/arp_ignore)";
        assert_eq!(node.run_to_exit(&pod, shell("main", script)).await.exit_code, 2);
        node.remove_pod(&pod).await;
    });
}

#[test]
fn the_root_and_proc_are_private_and_the_core_link_has_its_usual_name() {
    on_a_node("private", async |node| {
        let options = NamespaceOption { pid: NamespaceMode::Pod.into(), ..NamespaceOption::default() };
        let pod = node.run_pod(&sandbox_with(node, "private", &options)).await;
        let propagation = MountPropagation::PropagationHostToContainer.into();
        let mounts = vec![Mount { propagation, ..host_mount("/volume", &node.path("volume")) }];
        let security =
            LinuxContainerSecurityContext { namespace_options: Some(options), ..Default::default() };
        let config = ContainerConfig { mounts, ..with(shell("main", "sleep 1000"), security) };
        let id = node.run_container(&pod, config).await;
        let script = "grep -E ' /(proc)? r[ow][^ ]* master' /proc/self/mountinfo; ls /dev | grep core";
        let expected = if Path::new("/proc/kcore").exists() { "core\n" } else { "" };
        assert_eq!(node.exec(&id, &["sh", "-c", script]).await.0, expected);
        node.remove_pod(&pod).await;
    });
}

#[test]
fn a_bidirectional_volume_makes_the_root_shared() {
    in_a_pod("rshared", async |node, pod| {
        let propagation = MountPropagation::PropagationBidirectional.into();
        let mounts = vec![Mount { propagation, ..host_mount("/volume", &node.path("volume")) }];
        let security = LinuxContainerSecurityContext { privileged: true, ..Default::default() };
        let script = "grep -q ' / rw[^ ]* shared:[0-9]* - overlay' /proc/self/mountinfo";
        let config = ContainerConfig { mounts, ..with(shell("main", script), security) };
        assert_eq!(node.run_to_exit(pod, config).await.exit_code, 0);
    });
}

#[test]
fn a_failed_resize_restores_the_previous_limits() {
    in_a_pod("undo", async |node, pod| {
        let limits = |cpu_quota, cpus: &str| {
            Some(LinuxContainerResources { cpu_quota, cpuset_cpus: cpus.into(), ..Default::default() })
        };
        let mut config = shell("main", "sleep 1000");
        config.linux.get_or_insert_default().resources = limits(50_000, "");
        let id = node.run_container(pod, config).await;
        let linux = limits(70_000, "invalid");
        let request =
            UpdateContainerResourcesRequest { container_id: id.clone(), linux, ..Default::default() };
        node.runtime.update_container_resources(request).await.unwrap_err();
        let group = format!("{}/kubepods/undo/{id}", node.cgroup());
        let quota = std::fs::read_to_string(format!("/sys/fs/cgroup{group}/cpu.max"))
            .or_else(|_| std::fs::read_to_string(format!("/sys/fs/cgroup/cpu{group}/cpu.cfs_quota_us")));
        assert_eq!(quota.unwrap().split_whitespace().next(), Some("50000"));
    });
}

#[test]
#[expect(unsafe_code, reason = "the tracer attaches between fork and exec")]
fn killing_a_container_also_kills_a_process_that_delays_its_exit() {
    use std::os::unix::process::CommandExt;

    use nix::libc;
    on_a_node("traced", async |node| {
        let mut sandbox = node.pod("traced");
        sandbox.linux.as_mut().unwrap().security_context = None;
        let pod = node.run_pod(&sandbox).await;
        let id = node.run_container(&pod, shell("main", "exec sleep 1000")).await;
        let pid = node.details(&id).await["pid"].as_i64().unwrap() as libc::pid_t;
        // The shim learns of the exit only after the tracer has waited for it, which this one never does.
        let mut tracer = std::process::Command::new("sleep");
        // SAFETY: the closure makes one system call, which reads no memory.
        unsafe {
            tracer.arg("100").pre_exec(move || {
                nix::errno::Errno::result(libc::ptrace(libc::PTRACE_SEIZE, pid, 0_usize, 0_usize))?;
                Ok(())
            })
        };
        let mut tracer = tracer.spawn().unwrap();
        let file = format!("{}/kubepods/traced/{id}/cgroup.procs", node.cgroup());
        let join = |root: &str| std::fs::write(format!("{root}{file}"), tracer.id().to_string());
        join("/sys/fs/cgroup").or_else(|_| join("/sys/fs/cgroup/pids")).unwrap();
        node.stop_container(&id, 0).await;
        assert!(!tracer.wait().unwrap().success());
        node.remove_pod(&pod).await;
    });
}

#[test]
fn a_container_without_input_can_write_to_its_stdin() {
    in_a_pod("null", async |node, pod| {
        assert_eq!(node.run_to_exit(pod, shell("main", "echo text >&0")).await.exit_code, 0);
    });
}

#[test]
fn the_first_match_in_the_path_decides_and_must_be_absolute() {
    in_a_pod("path", async |node, pod| {
        use std::os::unix::fs::PermissionsExt;
        std::fs::write(node.path("file"), "#!/missing\n").unwrap();
        for (name, mode, path, expected) in [
            ("interpreter", 0o755, "/first:/bin", "No such file"),
            ("relative", 0o755, "first:/bin", "relative to current directory"),
            ("mode", 0o644, "/first", "not found in $PATH"),
        ] {
            std::fs::set_permissions(node.path("file"), std::fs::Permissions::from_mode(mode)).unwrap();
            let config = ContainerConfig {
                command: strings(&["sh"]),
                envs: vec![KeyValue { key: "PATH".into(), value: path.into() }],
                mounts: vec![host_mount("/first/sh", &node.path("file"))],
                ..shell(name, "")
            };
            let why = node.fail_to_start(pod, config).await;
            assert!(why.contains(expected), "{name}: {why}");
        }
    });
}

#[test]
fn the_default_home_follows_the_current_passwd_file() {
    in_a_pod("home", async |node, pod| {
        let mounts = vec![host_mount("/etc/passwd", &node.path("passwd"))];
        let config = |name, script| ContainerConfig { mounts: mounts.clone(), ..shell(name, script) };
        std::fs::write(node.path("passwd"), "root:x:0:0::/first:/bin/sh\n").unwrap();
        let envs = vec![KeyValue { key: "HOME".into(), value: "/".into() }];
        for config in [
            config("init", "test $HOME = /first"),
            ContainerConfig { envs, ..config("set", "test $HOME = /") },
        ] {
            assert_eq!(node.run_to_exit(pod, config).await.exit_code, 0);
        }
        let id = node.run_container(pod, config("main", "sleep 1000")).await;
        let script = "echo root:x:0:0::/second:/bin/sh >/etc/passwd";
        assert_eq!(node.exec(&id, &["sh", "-c", script]).await.1, 0);
        assert_eq!(node.exec(&id, &["sh", "-c", "echo $HOME"]).await, ("/second\n".into(), 0));
    });
}
