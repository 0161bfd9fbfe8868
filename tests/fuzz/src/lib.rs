//! Fuzz targets for every decoder of network or disk data.
//!
//! Each entry in [`TARGETS`] has valid seed inputs, and a function that must handle arbitrary bytes without
//! panicking and in bounded time and memory. Two engines run the same targets:
//!
//! | engine | finds | run by |
//! |---|---|---|
//! | `test_support::fuzz`: deterministic mutations of the seeds and of `corpus/TARGET/*` | regressions | `make test` |
//! | libFuzzer, guided by coverage | new bugs | `cargo xtask fuzz` |
//!
//! Failing inputs from libFuzzer are saved in `corpus/TARGET/`, where `make test` replays them.
//!
//! Targets also check properties: accepted input round-trips, revisions only increase, and two state machines
//! agree on the same input.
//!
//! The CBOR, SPDY, tar and PROXY protocol parsers are fuzzed only with `test_support::fuzz`, by tests named
//! `fuzzed_*` in their own packages.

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

/// A fuzz target for one decoder, or for several that read the same input.
pub struct Target {
    /// The name for `cargo xtask fuzz --target`, and of the target's directory in `corpus/`.
    pub name: &'static str,
    /// Processes one input. Must not panic or hang.
    pub run: fn(&[u8]),
    /// Returns valid inputs from which mutations start.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// All targets.
pub const TARGETS: &[Target] = &[
    // A peer frame, through every conversion before it reaches Raft.
    Target { name: "peer-frame", run: raft::fuzzing::peer_frame, seeds: raft::fuzzing::peer_frame_seeds },
    // An etcd client request, through conversion and validation.
    Target { name: "client-request", run: store::fuzzing::request, seeds: wire::client_request_seeds },
    Target { name: "service", run: service::run, seeds: service::seeds },
    Target { name: "token", run: wire::token, seeds: wire::token_seeds },
    // Extracts the user from a client certificate whose signature has already been verified.
    Target { name: "certificate", run: store::fuzzing::certificate, seeds: wire::certificate_seeds },
    // A peer's list of the member incarnations that it has seen.
    Target { name: "acquaintances", run: raft::fuzzing::incarnations, seeds: wire::acquaintances_seeds },
    Target { name: "snapshot-stream", run: snapshot::stream, seeds: snapshot::seeds },
    // Raft log records: a checksummed entry, a vote, a position and an owner.
    Target { name: "log-record", run: raft::fuzzing::log_record, seeds: raft::fuzzing::log_record_seeds },
    // A log segment, opened as at startup.
    Target { name: "log-segment", run: raft::fuzzing::log_segment, seeds: raft::fuzzing::log_segment_seeds },
    Target { name: "command", run: records::command, seeds: records::command_seeds },
    Target { name: "state-record", run: records::state_record, seeds: records::state_record_seeds },
    Target { name: "state-content", run: content::run, seeds: content::seeds },
    // A store snapshot file, read as during a restore.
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

/// Prefixes a record with its length in two bytes.
fn frame(record: &[u8]) -> Vec<u8> {
    [&u16::try_from(record.len()).expect("seeds are small").to_le_bytes()[..], record].concat()
}

/// Splits the input into the records that [`frame`] writes. Stops at an incomplete record.
fn frames(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = bytes.split_first_chunk::<2>()?;
        let (record, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))?;
        bytes = rest;
        Some(record)
    })
}

/// Looks up a target by name.
pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}
