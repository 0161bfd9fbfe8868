//! Generated protobuf and gRPC definitions.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! | module | protocol | spoken between |
//! |---|---|---|
//! | [`etcd`] | etcd v3 | any etcd client and the store |
//! | [`raft`] | kontiki.raft.v1 | members of one store |
//! | [`objects`] | kontiki.objects.v1 | plugins and the API server |
//! | [`store`] | kontiki.store.v1 | clients and the store, beyond etcd's API |
//! | [`cri`] | Kubernetes CRI v1 | the node agent and a container runtime |
//! | [`csi`] | Container Storage Interface v1 | the node agent and storage drivers |
//! | [`registration`] | the kubelet's pluginregistration v1 | the node agent and plugins of its node |
//! | [`device_plugin`] | the kubelet's deviceplugin v1beta1 | the node agent and device plugins |
//! | [`dra`] | the kubelet's dra v1 | the node agent and DRA drivers |
//! | [`dra_health`] | the kubelet's dra-health v1alpha1 | the node agent and DRA drivers |
//! | [`pod_resources`] | the kubelet's podresources v1 | the node agent and device monitoring agents |
//! | [`kms`] | Kubernetes KMS v2 | the API server and a KMS plugin |
//!
//! All services encode their messages with [`codec`].

#![allow(missing_docs, reason = "generated code; the protocol files are the documentation")]
#![allow(clippy::all, reason = "generated code")]

pub mod codec;

/// The packages of the etcd v3 API.
pub mod etcd {
    /// The encoded `FileDescriptorSet` of the etcd packages, for transcoding messages by reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/etcd.bin"));

    /// Keys and values.
    pub mod mvccpb {
        tonic::include_proto!("mvccpb");
    }
    /// Users and roles.
    pub mod authpb {
        tonic::include_proto!("authpb");
    }
    /// KV, Watch, Lease, Cluster, Maintenance and Auth.
    pub mod etcdserverpb {
        tonic::include_proto!("etcdserverpb");
    }
    /// Locks.
    pub mod v3lockpb {
        tonic::include_proto!("v3lockpb");
    }
    /// Elections.
    pub mod v3electionpb {
        tonic::include_proto!("v3electionpb");
    }
}

/// Peer transport of the Raft members.
pub mod raft {
    tonic::include_proto!("kontiki.raft.v1");
}

/// The control plane's gRPC API.
pub mod objects {
    /// The encoded `FileDescriptorSet` of this API, for server reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/objects.bin"));

    tonic::include_proto!("kontiki.objects.v1");
}

/// Store extensions to the etcd API.
pub mod store {
    /// The encoded `FileDescriptorSet` of this API, like that of [`etcd`](crate::etcd::DESCRIPTORS).
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/store.bin"));

    tonic::include_proto!("kontiki.store.v1");
}

/// The container runtime interface.
pub mod cri {
    tonic::include_proto!("runtime.v1");
}

/// The node side of the Container Storage Interface.
pub mod csi {
    tonic::include_proto!("csi.v1");
}

/// The kubelet plugin registration API.
pub mod registration {
    tonic::include_proto!("pluginregistration");
}

/// The kubelet device plugin API.
pub mod device_plugin {
    tonic::include_proto!("v1beta1");
}

/// The kubelet dynamic resource allocation (DRA) plugin API.
pub mod dra {
    tonic::include_proto!("k8s.io.kubelet.pkg.apis.dra.v1");
}

/// The API through which DRA drivers report device health.
pub mod dra_health {
    tonic::include_proto!("v1alpha1");
}

/// The kubelet pod resources API, which lists each container's devices and CPUs.
pub mod pod_resources {
    tonic::include_proto!("v1");
}

/// The Kubernetes KMS v2 API.
pub mod kms {
    tonic::include_proto!("v2");
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use crate::etcd::etcdserverpb::PutRequest;

    #[test]
    fn a_put_has_the_field_numbers_of_etcd() {
        let put = PutRequest { key: "k".into(), value: "v".into(), lease: 7, ..PutRequest::default() };
        assert_eq!(put.encode_to_vec(), b"\x0a\x01k\x12\x01v\x18\x07");
    }
}
