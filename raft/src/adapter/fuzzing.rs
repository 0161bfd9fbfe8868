//! Fuzzing entry points for the peer message decoders.

use bytes::Bytes;

use super::convert;
use crate::codec;
use crate::record::{
    Append, Appended, Ballot, BallotResponse, Entry, Failure, LogId, Member, Membership, Payload, Position,
    Request, Response, SnapshotAck, SnapshotHeader, Transfer, TransferResponse, Vote,
};
use crate::request;

/// Decodes a frame as every message type, and checks that decoded messages round-trip.
pub(crate) fn frame(bytes: &[u8]) {
    let frame = Bytes::copy_from_slice(bytes);
    if let Ok(append) = codec::decode::<Append<'_>>(&frame)
        && let Ok(request) = convert::append(append.clone(), &frame)
    {
        let again = codec::encode(&convert::append_record(&request));
        let understood = codec::decode::<Append<'_>>(&again).expect("an encoded record decodes");
        assert_eq!(understood.entries.len(), append.entries.len());
    }
    if let Ok(ballot) = codec::decode_owned::<Ballot>(&frame) {
        assert_eq!(convert::ballot_record(&convert::ballot(ballot.clone())), ballot);
    }
    if let Ok(reply) = codec::decode_owned::<BallotResponse>(&frame) {
        convert::ballot_response(reply);
    }
    if let Ok(appended) = codec::decode_owned::<Appended>(&frame) {
        let _result = convert::append_result(appended);
    }
    if let Ok(transfer) = codec::decode_owned::<Transfer>(&frame) {
        convert::transfer(transfer);
    }
    if let Ok(reply) = codec::decode_owned::<TransferResponse>(&frame) {
        let _result = convert::transfer_response(reply);
    }
    if let Ok(header) = codec::decode_owned::<SnapshotHeader>(&frame) {
        let _meta = convert::snapshot_meta(&header.position);
        convert::vote(header.vote);
    }
    let _response = codec::decode_owned::<SnapshotAck>(&frame);
    if let Ok(request) = codec::decode::<Request<'_>>(&frame) {
        let understood = request::Request::from_record(request.clone(), &frame, request::Urgency::Immediate);
        assert_eq!(understood.as_record(), request);
    }
    let _response = codec::decode::<Response<'_>>(&frame);
}

/// Returns a seed frame for each message type.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let vote = Vote { term: 3, member: 1, committed: true };
    let id = LogId { term: 3, index: 9 };
    let member = |id| Member {
        id,
        name: format!("m{id}"),
        peer_url: "http://h:1".into(),
        client_urls: vec!["http://h:2".into()],
    };
    let membership =
        Membership { voters: vec![vec![1, 2], vec![1, 3]], members: vec![member(1), member(2), member(3)] };
    let payloads = [Payload::Blank, Payload::Command(b"command"), Payload::Membership(membership.clone())];
    let following = payloads.into_iter().zip(id.index + 1..);
    let entries = following.map(|(payload, index)| Entry { id: LogId { index, ..id }, payload }).collect();
    let position = Position { applied: Some(id), membership_id: Some(id), membership };
    vec![
        codec::encode(&Append { vote, previous: Some(id), committed: None, entries }),
        codec::encode(&Append { vote, previous: None, committed: Some(id), entries: vec![] }),
        codec::encode(&Ballot { vote, last: Some(id), transfer_from: Some(vote) }),
        codec::encode(&BallotResponse { vote, granted: true, last: None }),
        codec::encode(&Appended::Conflict(id)),
        codec::encode(&Transfer { from: vote, to: 2, last: Some(id) }),
        codec::encode(&TransferResponse::LogNotFlushed { expected: Some(id), actual: None }),
        codec::encode(&SnapshotHeader { vote, position }),
        codec::encode(&SnapshotAck { vote }),
        codec::encode(&Request::Propose(b"command")),
        codec::encode(&Request::AddLearner(member(4))),
        codec::encode(&Response::Applied { id, response: b"response" }),
        codec::encode(&Response::Failed(Failure::TooLarge { size: 9, limit: 8 })),
    ]
}
