//! Fuzzing entry points for the private wire and disk decoders. Not part of the public API.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use proto::raft::SnapshotChunk;

use crate::adapter;
use crate::codec;
use crate::log::entry::{Entry, Payload};
use crate::log::fuzzing as log;
use crate::member::MemberId;
use crate::network::incarnations::Incarnations;
use crate::record::{LogId, Owner, Position, Vote};
use crate::snapshot::Receiver;

/// Fuzzes the decoding of a peer frame.
pub fn peer_frame(bytes: &[u8]) {
    adapter::fuzzing::frame(bytes);
}

/// Returns a seed frame for each message type.
pub fn peer_frame_seeds() -> Vec<Vec<u8>> {
    adapter::fuzzing::seeds()
}

/// Fuzzes the decoding of a log record.
pub fn log_record(bytes: &[u8]) {
    let buffer = Bytes::copy_from_slice(bytes);
    if let Ok(entry) = Entry::decode(&buffer) {
        let again = Entry::decode(&codec::encode(&entry.as_record()).into());
        assert_eq!(again.as_ref(), Ok(&entry), "a decoded entry round-trips");
    }
    let _vote = codec::decode_owned::<Vote>(bytes);
    let _owner = codec::decode_owned::<Owner>(bytes);
    let _position = codec::decode_owned::<Position>(bytes);
}

/// Returns a seed for each record type.
pub fn log_record_seeds() -> Vec<Vec<u8>> {
    let id = LogId { term: 1, index: 7 };
    let entry = Entry { id, payload: Payload::Command(Bytes::from_static(b"command")) };
    vec![
        codec::encode(&entry.as_record()),
        codec::encode(&Vote { term: 3, member: 1, committed: true }),
        codec::encode(&Owner { cluster: 1, member: 2 }),
        codec::encode(&Position { applied: Some(id), ..Position::default() }),
    ]
}

/// Fuzzes log recovery from an on-disk segment.
pub fn log_segment(bytes: &[u8]) {
    log::segment(bytes);
}

/// Returns valid segments as seeds.
pub fn log_segment_seeds() -> Vec<Vec<u8>> {
    log::segment_seeds()
}

/// Fuzzes the parser for a peer's list of incarnations (the random IDs of members' logs), and checks that
/// accepted input round-trips.
pub fn incarnations(bytes: &[u8]) {
    let known = Incarnations::new(MemberId(1));
    known.load(1, BTreeMap::new());
    if known.check_all(&String::from_utf8_lossy(bytes)).is_err() {
        return;
    }
    let again = Incarnations::new(MemberId(1));
    again.load(1, BTreeMap::new());
    let encoded = known.as_text(|_| true);
    assert_eq!(again.check_all(&encoded).map(|()| again.as_text(|_| true)), Ok(encoded));
}

/// Feeds chunks to a snapshot receiver until it rejects one.
pub fn snapshot(image: &Path, chunks: &[SnapshotChunk]) {
    let mut receiver = Receiver::new(image.to_owned()).expect("the image directory can be created");
    let _first_refused = chunks.iter().try_for_each(|chunk| receiver.take(chunk));
}
