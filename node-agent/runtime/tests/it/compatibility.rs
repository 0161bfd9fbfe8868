//! Behavior that manifests and CRI clients expect from containerd and runc.

use proto::cri::*;

use crate::support::{on_a_node, shell, with};

#[test]
fn a_non_root_container_can_bind_port_80() {
    on_a_node("low", async |node| {
        let pod = node.run_pod(&node.pod("low")).await;
        let run_as_user = Some(Int64Value { value: 1000 });
        let security = LinuxContainerSecurityContext { run_as_user, ..Default::default() };
        let id = node.run_container(&pod, with(shell("main", "httpd -p 80"), security)).await;
        assert_eq!(node.wait_exited(&id).await.exit_code, 0);
        node.remove_pod(&pod).await;
    });
}
