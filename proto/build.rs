//! Compiles the protocol files with protox, so that no `protoc` is needed.

use std::error::Error;
use std::path::Path;

use protox::prost::Message;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=etcd");
    println!("cargo:rerun-if-changed=cri");
    println!("cargo:rerun-if-changed=csi");
    println!("cargo:rerun-if-changed=kms");
    println!("cargo:rerun-if-changed=kontiki");
    println!("cargo:rerun-if-changed=kubelet");
    let etcd = ["etcd/rpc.proto", "etcd/lock.proto", "etcd/election.proto"];
    let out = std::env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?;
    std::fs::write(Path::new(&out).join("etcd.bin"), protox::compile(etcd, ["."])?.encode_to_vec())?;
    let objects = protox::compile(["kontiki/objects.proto"], ["."])?;
    std::fs::write(Path::new(&out).join("objects.bin"), objects.encode_to_vec())?;
    let ours = ["kontiki/raft.proto", "kontiki/objects.proto"];
    let kubernetes = ["cri/runtime.proto", "csi/v1.proto", "kms/v2.proto"];
    let kubelet = [
        "kubelet/registration.proto",
        "kubelet/device_plugin.proto",
        "kubelet/dra.proto",
        "kubelet/dra_health.proto",
        "kubelet/pod_resources.proto",
    ];
    let descriptors = protox::compile(etcd.into_iter().chain(ours).chain(kubernetes).chain(kubelet), ["."])?;
    services().compile_fds(descriptors)?;
    // Compiled separately, because prost does not generate a package that is also declared as an extern path.
    let mut descriptors = protox::compile(["kontiki/store.proto"], ["."])?;
    // Skip the services of imported `.proto` files. They are already generated, and generating them again
    // would overwrite the files that contain their message types.
    for file in descriptors.file.iter_mut().filter(|file| file.package() != "kontiki.store.v1") {
        file.service.clear();
    }
    std::fs::write(Path::new(&out).join("store.bin"), descriptors.encode_to_vec())?;
    let ours = |package| (format!(".{package}"), format!("crate::etcd::{package}"));
    let etcds = ["mvccpb", "authpb", "etcdserverpb"].map(ours);
    let store = etcds.into_iter().fold(services(), |services, (name, path)| services.extern_path(name, path));
    store.compile_fds(descriptors)?;
    Ok(())
}

fn services() -> tonic_prost_build::Builder {
    tonic_prost_build::configure().bytes(".").codec_path("crate::codec::Codec")
}
