//! Every decoder of bytes from the network or the disk, fed with bytes that nobody meant.
//!
//! A target is a row of [`TARGETS`]: a function that takes any bytes and must return, without a panic and within bounds
//! of time and memory, and seeds, which are bytes that somebody did mean. Two engines drive the same rows:
//!
//! | engine | finds | run by |
//! |---|---|---|
//! | `test_support::fuzz`: seeded mutations of the seeds and of `corpus/TARGET/*`, the same each time | what was broken since | `make test` |
//! | libFuzzer, guided by coverage | what nobody thought of | `cargo xtask fuzz` |
//!
//! Whatever libFuzzer finds goes into `corpus/TARGET/`, and from then on into `make test`.
//!
//! What is checked beyond the absence of a panic is in each target: what was accepted reads back the same, revisions
//! only grow, two state machines that were given the same agree.
//!
//! The parsers of CBOR, SPDY, tar and the PROXY protocol are fuzzed by the first engine only, in their own packages. Those
//! tests are named `fuzzed_*`.

mod backup;
mod cel;
mod content;
mod machine;
mod patches;
mod paths;
mod protobuf;
mod records;
mod selectors;
mod service;
mod settings;
mod snapshot;
mod wire;

/// One decoder, or a family of them that read the same bytes.
pub struct Target {
    /// As `cargo xtask fuzz --target` takes it, and the name of its folder in `corpus/`.
    pub name: &'static str,
    /// Must return.
    pub run: fn(&[u8]),
    /// Bytes that somebody meant: where mutations start.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// All targets.
pub const TARGETS: &[Target] = &[
    // A frame of a peer, taken through every conversion before it reaches the consensus.
    Target { name: "peer-frame", run: raft::fuzzing::peer_frame, seeds: raft::fuzzing::peer_frame_seeds },
    // A request of an etcd client, taken through conversion and validation.
    Target { name: "client-request", run: store::fuzzing::request, seeds: wire::client_request_seeds },
    Target { name: "service", run: service::run, seeds: service::seeds },
    Target { name: "token", run: wire::token, seeds: wire::token_seeds },
    // A certificate that a client shows: whose it is. Its signature was looked at before.
    Target { name: "certificate", run: store::fuzzing::certificate, seeds: wire::certificate_seeds },
    // Whom a peer says that it has met.
    Target { name: "acquaintances", run: raft::fuzzing::incarnations, seeds: wire::acquaintances_seeds },
    Target { name: "snapshot-stream", run: snapshot::stream, seeds: snapshot::seeds },
    // A sealed entry, a vote, a position and an owner, as the log holds them.
    Target { name: "log-record", run: raft::fuzzing::log_record, seeds: raft::fuzzing::log_record_seeds },
    // A segment of the log, opened as a start opens it.
    Target { name: "log-segment", run: raft::fuzzing::log_segment, seeds: raft::fuzzing::log_segment_seeds },
    Target { name: "command", run: records::command, seeds: records::command_seeds },
    Target { name: "state-record", run: records::state_record, seeds: records::state_record_seeds },
    Target { name: "state-content", run: content::run, seeds: content::seeds },
    // An image as a restore reads it.
    Target { name: "image", run: store::fuzzing::image, seeds: backup::image_seeds },
    Target { name: "engine-image", run: backup::engine_image, seeds: backup::engine_image_seeds },
    Target { name: "backup-manifest", run: backup::manifest, seeds: store::fuzzing::manifest_seeds },
    Target { name: "etcd-snapshot", run: store::fuzzing::etcd::run, seeds: store::fuzzing::etcd::seeds },
    Target { name: "settings", run: settings::run, seeds: settings::seeds },
    Target { name: "machine", run: machine::run, seeds: machine::seeds },
    Target { name: "cel", run: cel::run, seeds: cel::seeds },
    Target { name: "protobuf", run: protobuf::run, seeds: protobuf::seeds },
    Target { name: "json-patch", run: patches::json, seeds: patches::json_seeds },
    Target { name: "merge-patch", run: patches::merge, seeds: patches::seeds },
    Target { name: "strategic-merge-patch", run: patches::strategic, seeds: patches::seeds },
    Target { name: "server-side-apply", run: patches::apply, seeds: patches::seeds },
    Target { name: "label-selector", run: selectors::labels, seeds: selectors::label_seeds },
    Target { name: "field-selector", run: selectors::fields, seeds: selectors::field_seeds },
    Target { name: "ingress-path", run: paths::run, seeds: paths::seeds },
];

fn texts(seeds: &[&str]) -> Vec<Vec<u8>> {
    seeds.iter().map(|seed| seed.as_bytes().to_vec()).collect()
}

/// The target of this name.
pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}
