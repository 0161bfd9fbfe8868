//! Fuzzes Raft snapshot streams from a peer. No input may cause a write outside the directory that receives
//! the snapshot.
//!
//! The input is a list of protobuf-encoded chunks, each with a two-byte length prefix.

use bytes::Bytes;
use prost::Message;
use proto::raft::SnapshotChunk;

/// Receives the input as a snapshot stream.
pub fn stream(bytes: &[u8]) {
    let directory = tempfile::tempdir().expect("there is a place for temporary files");
    let image = directory.path().join("image");
    let chunks: Vec<_> = crate::frames(bytes).map_while(|chunk| SnapshotChunk::decode(chunk).ok()).collect();
    raft::fuzzing::snapshot(&image, &chunks);
    let around = std::fs::read_dir(directory.path()).expect("it is there").count();
    assert!(around <= 1, "something was written beside the image");
}

/// Returns complete and partial snapshot streams.
pub fn seeds() -> Vec<Vec<u8>> {
    let data = Bytes::from_static(b"content");
    let file = |name: &str, last| SnapshotChunk {
        file: name.into(),
        data: data.clone(),
        last,
        crc32c: 0x9a71_bb4c,
        ..SnapshotChunk::default()
    };
    let end = |files| SnapshotChunk { offset: files, last: true, ..SnapshotChunk::default() };
    let more = SnapshotChunk { offset: 7, last: true, ..file("CURRENT", true) };
    let lists = [
        vec![file("CURRENT", true), file("deep/1.sst", true), end(2)],
        vec![file("CURRENT", false), more, end(1)],
        vec![end(0)],
        vec![file("../outside", true), end(1)],
        vec![file("/tmp/outside", true), end(1)],
    ];
    let framed = |chunk: &SnapshotChunk| crate::frame(&chunk.encode_to_vec());
    lists.iter().map(|list| list.iter().flat_map(framed).collect()).collect()
}
