//! Watch stream responses. Each event is encoded once and shared by all watches that receive it.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{DecodeContext, WireType, int64, message};
use prost::{DecodeError, Message};
use proto::etcd::{etcdserverpb as pb, mvccpb};
use store_client::{Change, ChangeKind};

/// Protobuf field numbers of `WatchResponse`.
const HEADER: u32 = 1;
const WATCH_ID: u32 = 2;
const EVENTS: u32 = 11;

/// A response with pre-encoded events. The first watch to receive an event encodes it, and the others share
/// the bytes.
#[derive(Debug)]
pub enum EncodedResponse {
    /// A response for a revision with a single event. `encoded` contains the header and the event, but not
    /// the watch ID.
    SingleEvent { watch_id: i64, encoded: Bytes },
    /// Any other response, with its encoded [events](event).
    Other(Box<(pb::WatchResponse, Vec<Bytes>)>),
}

impl EncodedResponse {
    /// A response with encoded [events](event).
    pub fn with(head: pb::WatchResponse, events: Vec<Bytes>) -> Self {
        Self::Other(Box::new((head, events)))
    }
}

impl Default for EncodedResponse {
    fn default() -> Self {
        pb::WatchResponse::default().into()
    }
}

impl From<pb::WatchResponse> for EncodedResponse {
    fn from(head: pb::WatchResponse) -> Self {
        Self::with(head, Vec::new())
    }
}

/// Encodes the header and the event of a [`EncodedResponse::SingleEvent`].
pub fn single_event(header: &pb::ResponseHeader, change: &Change) -> Bytes {
    let event = event(change);
    let mut encoded = BytesMut::with_capacity(message::encoded_len(HEADER, header) + event.len());
    message::encode(HEADER, header, &mut encoded);
    encoded.put_slice(&event);
    encoded.freeze()
}

/// Returns the size of the header field in the output of [`single_event`]. The header is short enough for a
/// one-byte length prefix.
fn header_bytes(encoded: &Bytes) -> usize {
    2 + usize::from(encoded[1])
}

impl Message for EncodedResponse {
    fn encode_raw(&self, out: &mut impl BufMut) {
        match self {
            Self::SingleEvent { watch_id, encoded } => {
                let (header, event) = encoded.split_at(header_bytes(encoded));
                out.put_slice(header);
                if *watch_id != 0 {
                    int64::encode(WATCH_ID, watch_id, out);
                }
                out.put_slice(event);
            }
            Self::Other(other) => {
                other.0.encode_raw(out);
                other.1.iter().for_each(|event| out.put_slice(event));
            }
        }
    }

    fn encoded_len(&self) -> usize {
        match self {
            Self::SingleEvent { watch_id: 0, encoded } => encoded.len(),
            Self::SingleEvent { watch_id, encoded } => encoded.len() + int64::encoded_len(WATCH_ID, watch_id),
            Self::Other(other) => other.0.encoded_len() + other.1.iter().map(Bytes::len).sum::<usize>(),
        }
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        bytes: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        // Responses are never decoded, but prost requires this method.
        let mut read = pb::WatchResponse::default();
        read.merge_field(tag, wire_type, bytes, context)?;
        *self = read.into();
        Ok(())
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

/// Encodes an event as a field of a response.
pub fn event(change: &Change) -> Bytes {
    let r#type = match change.kind {
        ChangeKind::Put => mvccpb::event::EventType::Put,
        ChangeKind::Delete => mvccpb::event::EventType::Delete,
    };
    let event = mvccpb::Event {
        r#type: r#type.into(),
        kv: Some(change.kv.clone().into()),
        prev_kv: change.prev_kv.clone().map(Into::into),
    };
    let mut field = BytesMut::with_capacity(message::encoded_len(EVENTS, &event));
    message::encode(EVENTS, &event, &mut field);
    field.freeze()
}

/// Splits events into fragments that are smaller than `bytes_max` together with `head`. A single event may
/// exceed the bound.
pub fn fragments(head: &pb::WatchResponse, events: Vec<Bytes>, bytes_max: usize) -> Vec<Vec<Bytes>> {
    let head_bytes = pb::WatchResponse { fragment: true, ..head.clone() }.encoded_len();
    let mut parts = vec![Vec::new()];
    let mut bytes = 0;
    for event in events {
        if bytes > 0 && head_bytes + bytes + event.len() >= bytes_max {
            parts.push(Vec::new());
            bytes = 0;
        }
        bytes += event.len();
        parts.last_mut().expect("there is a first part").push(event);
    }
    parts
}

#[cfg(test)]
mod tests {
    use store_client::{KeyValue, LeaseId, Revision};

    use super::*;

    #[test]
    fn the_response_encoding_matches_etcd() {
        let kv = |value: &'static str| KeyValue {
            key: "k".into(),
            value: value.into(),
            create_revision: Revision(2),
            mod_revision: Revision(7),
            version: 3,
            lease: LeaseId(5),
        };
        let changes = [
            Change { kind: ChangeKind::Put, kv: kv("new"), prev_kv: Some(kv("old")) },
            Change { kind: ChangeKind::Delete, kv: kv(""), prev_kv: None },
        ];
        let header = Some(pb::ResponseHeader { revision: 7, ..Default::default() });
        let head = pb::WatchResponse { header, watch_id: 4, fragment: true, ..Default::default() };
        let response = EncodedResponse::with(head.clone(), changes.iter().map(event).collect());
        let bytes = response.encode_to_vec();
        let encoded = pb::WatchResponse::decode(&bytes[..]).unwrap();
        let [put, deleted] = &encoded.events[..] else { panic!("{encoded:?}") };
        assert_eq!((put.r#type, deleted.r#type), (0, 1));
        assert_eq!(put.kv.as_ref().unwrap().value, "new");
        assert_eq!(put.prev_kv.as_ref().unwrap().value, "old");
        assert_eq!(deleted.kv.as_ref().unwrap().mod_revision, 7);
        assert_eq!(pb::WatchResponse { events: Vec::new(), ..encoded.clone() }, head);
        assert_eq!(encoded.encode_to_vec(), bytes);

        let header = pb::ResponseHeader {
            cluster_id: u64::MAX,
            member_id: u64::MAX,
            revision: i64::MAX,
            raft_term: u64::MAX,
        };
        for watch_id in [0, 4, i64::MAX] {
            let response =
                EncodedResponse::SingleEvent { watch_id, encoded: single_event(&header, &changes[0]) };
            let bytes = response.encode_to_vec();
            let encoded = pb::WatchResponse::decode(&bytes[..]).unwrap();
            assert_eq!(
                (encoded.header.as_ref(), encoded.watch_id, encoded.events.len()),
                (Some(&header), watch_id, 1)
            );
            assert_eq!(encoded.encode_to_vec(), bytes);
        }
    }

    #[test]
    fn a_fragment_is_smaller_than_the_limit_with_its_head() {
        // The ID and the fragment flag take two bytes each.
        let head = pb::WatchResponse { watch_id: 4, ..Default::default() };
        for (bytes_max, expected) in [(35, &[3][..]), (34, &[2, 1]), (24, &[1, 1, 1]), (1, &[1, 1, 1])] {
            let parts = fragments(&head, vec![Bytes::from_static(&[0; 10]); 3], bytes_max);
            assert_eq!(parts.iter().map(Vec::len).collect::<Vec<_>>(), expected, "{bytes_max}");
        }
    }
}
