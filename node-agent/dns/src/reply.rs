//! The result of resolving a query, and its encoding as a response.

use hickory_server::proto::{
    op::{Edns, Header, Message, Metadata, ResponseCode},
    rr::{Record, RecordType},
    serialize::binary::{BinDecodable, BinEncodable, BinEncoder},
};

use crate::limits::EDNS_BYTES;

/// The size of an EDNS record without options.
const OPT_BYTES: u16 = 11;
/// The maximum size of an encoded name (RFC 1035).
const NAME_BYTES_MAX: u16 = 255;

/// The parts of a DNS response that depend on the lookup result.
pub struct Reply {
    pub code: ResponseCode,
    /// Whether the name belongs to the cluster.
    pub authoritative: bool,
    /// The header of a relayed response.
    pub upstream: Option<Metadata>,
    pub answers: Vec<Record>,
    pub authorities: Vec<Record>,
    pub additionals: Vec<Record>,
}

impl Reply {
    /// Creates a reply without records.
    pub fn empty(code: ResponseCode) -> Self {
        let (answers, authorities, additionals) = Default::default();
        Self { code, authoritative: false, upstream: None, answers, authorities, additionals }
    }

    /// Creates a reply with the flags and records of an upstream server's response.
    pub fn relayed(Message { metadata, answers, authorities, additionals, .. }: Message) -> Self {
        Self {
            upstream: Some(metadata),
            answers,
            authorities,
            additionals,
            ..Self::empty(metadata.response_code)
        }
    }

    /// Shuffles addresses and mail servers, because many clients use only the first.
    pub fn shuffle(&mut self) {
        for records in self.answers.chunk_by_mut(|a, b| a.record_type() == b.record_type()) {
            if matches!(records[0].record_type(), RecordType::A | RecordType::AAAA | RecordType::MX) {
                // A new query has a random ID.
                records.sort_by_cached_key(|_| Message::query().id);
            }
        }
    }

    /// Encodes the response to `request`. Omits records beyond `bytes_max` and sets the truncation flag.
    pub fn encode(self, request: &Message, bytes_max: u16) -> Option<Vec<u8>> {
        let mut header = Metadata::response_from_request(request);
        (header.authoritative, header.recursion_available) = (self.authoritative, true);
        header = self.upstream.unwrap_or(header);
        (header.id, header.response_code) = (request.id, self.code);
        let mut response = Message::response(request.id, request.op_code);
        (response.metadata, response.answers) = (header, self.answers);
        (response.authorities, response.additionals) = (self.authorities, self.additionals);
        if let [query] = &request.queries[..] {
            // Some clients compare names case-sensitively.
            for record in response.answers.iter_mut().filter(|record| record.name == *query.name()) {
                record.name.clone_from(query.name());
            }
            response.add_query(query.clone());
        }
        response.edns = edns(request);
        // The encoder needs room for a whole name before it compresses it.
        let (header, bytes) = emit(&response, bytes_max.saturating_add(NAME_BYTES_MAX))?;
        if !header.metadata.truncation && bytes.len() <= bytes_max.into() {
            return Some(bytes);
        }
        // When the encoder runs out of space, it omits the EDNS record and leaves a partial record behind.
        let edns = response.edns.take();
        let counts = emit(&response, bytes_max - edns.as_ref().map_or(0, |_| OPT_BYTES))?.0.counts;
        response.answers.truncate(counts.answers.into());
        response.authorities.truncate(counts.authorities.into());
        response.additionals.truncate(counts.additionals.into());
        (response.edns, response.metadata.truncation) = (edns, true);
        Some(emit(&response, bytes_max)?.1)
    }
}

/// Returns this server's EDNS record, if `request` has one. Options apply to one hop, and are not copied.
pub fn edns(request: &Message) -> Option<Edns> {
    let mut edns = Edns::new();
    edns.set_dnssec_ok(request.edns.as_ref()?.flags().dnssec_ok).set_max_payload(EDNS_BYTES);
    Some(edns)
}

fn emit(message: &Message, bytes_max: u16) -> Option<(Header, Vec<u8>)> {
    let mut bytes = Vec::with_capacity(512);
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(bytes_max);
    message.emit(&mut encoder).ok()?;
    Some((Header::from_bytes(&bytes).ok()?, bytes))
}
