//! The wire and nothing else.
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
//! | [`dra`] | the kubelet's dra v1 | the node agent and drivers of dynamic resource allocation |
//! | [`pod_resources`] | the kubelet's podresources v1 | the node agent and programs that ask who has which device |
//! | [`kms`] | Kubernetes KMS v2 | the API server and a key service |
//!
//! [`codec`] is how the messages of all of them become bytes.

#![allow(missing_docs, reason = "generated code; the protocol files are the documentation")]
#![allow(clippy::all, reason = "generated code")]

pub mod codec;

/// The packages of the etcd v3 API.
pub mod etcd {
    /// Descriptions of all of them, as an encoded set of descriptors of files: for who translates messages without knowing them.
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

/// What the store can do beyond etcd's API.
pub mod store {
    /// Descriptions of it, as those of [`etcd`](crate::etcd::DESCRIPTORS).
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/store.bin"));

    tonic::include_proto!("kontiki.store.v1");
}

/// The container runtime interface.
pub mod cri {
    tonic::include_proto!("runtime.v1");
}

/// The container storage interface, as far as nodes speak it.
pub mod csi {
    tonic::include_proto!("csi.v1");
}

/// How plugins of a node make themselves known.
pub mod registration {
    tonic::include_proto!("pluginregistration");
}

/// How device plugins offer the devices of a node.
pub mod device_plugin {
    tonic::include_proto!("v1beta1");
}

/// How drivers prepare the devices of a ResourceClaim.
pub mod dra {
    tonic::include_proto!("k8s.io.kubelet.pkg.apis.dra.v1");
}

/// Which devices and CPUs the containers of a node have.
pub mod pod_resources {
    tonic::include_proto!("v1");
}

/// The key management service of Kubernetes, version 2.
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
