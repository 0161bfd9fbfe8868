//! Caches the responses of upstream servers.
//!
//! Identical concurrent queries share one exchange. Otherwise, a client could multiply the chance that a
//! forged response matches (RFC 5452), and a forwarding loop would grow without bound.

use std::{collections::HashMap, sync::Arc};

use hickory_server::proto::{
    op::{Message, ResponseCode},
    rr::{RData, Record, RecordType},
};
use parking_lot::Mutex;
use tokio::{sync::OnceCell, time::Instant};

use crate::limits::{CACHE_ANSWERS_MAX, CACHE_TTL_S_MAX, UDP_BYTES_MAX};

/// A response, or a place for one that is awaited.
type Slot = Arc<OnceCell<Response>>;

/// Responses by encoded query, so that every flag that can affect a response is part of its key.
#[derive(Default)]
pub struct Cache(Mutex<HashMap<Vec<u8>, Slot>>);

struct Response {
    /// The encoded message, which is much smaller than the decoded one. Empty if no server responded.
    bytes: Vec<u8>,
    received: Instant,
    lifetime_s: u32,
}

impl Cache {
    /// Returns the cached response.
    pub fn get(&self, query: &[u8]) -> Option<Message> {
        let slot = self.0.lock().get(query).cloned()?;
        slot.get().filter(|response| !response.is_expired())?.decode()
    }

    /// Runs `exchange` and caches its response, unless the same query is already in flight.
    pub async fn fetch(
        &self,
        query: &[u8],
        exchange: impl Future<Output = Option<Vec<u8>>>,
    ) -> Option<Message> {
        let slot = self.slot(query);
        let receive = async || {
            let bytes = exchange.await.unwrap_or_default();
            let lifetime_s = lifetime_s(&bytes).unwrap_or(0);
            if lifetime_s == 0 {
                self.0.lock().remove(query);
            }
            Response { bytes, received: Instant::now(), lifetime_s }
        };
        slot.get_or_init(receive).await.decode()
    }

    fn slot(&self, query: &[u8]) -> Slot {
        let mut slots = self.0.lock();
        if slots.len() >= CACHE_ANSWERS_MAX {
            // Responses expire within seconds anyway, so keep only the slots in use.
            slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        }
        let slot = slots.entry(query.to_vec()).or_default();
        if slot.get().is_some_and(Response::is_expired) {
            *slot = Slot::default();
        }
        Arc::clone(slot)
    }
}

impl Response {
    fn age_s(&self) -> u32 {
        self.received.elapsed().as_secs().try_into().unwrap_or(u32::MAX)
    }

    fn is_expired(&self) -> bool {
        self.age_s() >= self.lifetime_s
    }

    /// Returns the message with the remaining TTLs.
    fn decode(&self) -> Option<Message> {
        let (mut message, age_s) = (Message::from_vec(&self.bytes).ok()?, self.age_s());
        for record in
            message.answers.iter_mut().chain(&mut message.authorities).chain(&mut message.additionals)
        {
            record.ttl = record.ttl.min(CACHE_TTL_S_MAX).saturating_sub(age_s);
        }
        Some(message)
    }
}

/// Returns how long a response may be cached. The SOA record limits this for negative responses (RFC 2308).
fn lifetime_s(bytes: &[u8]) -> Option<u32> {
    let message = Message::from_vec(bytes).ok()?;
    let kind =
        message.queries.first().map(|query| query.query_type()).filter(|kind| *kind != RecordType::ANY);
    // Without either, the response is incomplete, such as a CNAME whose target the server failed to resolve.
    let has_data = message.answers.iter().any(|record| kind.is_none_or(|kind| record.record_type() == kind));
    let has_soa = message.authorities.iter().any(|record| record.record_type() == RecordType::SOA);
    let is_answer = matches!(message.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
        && (has_data || has_soa);
    let ttl = |record: &Record| match &record.data {
        RData::SOA(soa) => record.ttl.min(soa.minimum),
        _ => record.ttl,
    };
    let shortest = message.all_sections().map(ttl).min()?.min(CACHE_TTL_S_MAX);
    (is_answer && !message.truncation && bytes.len() <= UDP_BYTES_MAX.into()).then_some(shortest)
}

#[cfg(test)]
mod tests {
    use std::{net::IpAddr, time::Duration};

    use hickory_server::proto::{
        op::Query,
        rr::{Name, rdata::CNAME},
    };
    use tokio::{task::yield_now, time::advance};

    use super::*;

    async fn response(ttl: u32, records: usize) -> Option<Vec<u8>> {
        yield_now().await;
        let record = Record::from_rdata(Name::root(), ttl, IpAddr::from([192, 0, 2, 1]).into());
        Message::query().add_answers(vec![record; records]).to_vec().ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_is_shared_until_it_expires() {
        let (cache, ttl) = (Cache::default(), |message: Option<Message>| Some(message?.answers[0].ttl));
        let both = tokio::join!(cache.fetch(b"a", response(300, 1)), cache.fetch(b"a", response(7, 1)));
        assert_eq!([both.0, both.1].map(ttl), [Some(30); 2]);
        for expect in [Some(15), None] {
            advance(Duration::from_secs(15)).await;
            assert_eq!(ttl(cache.get(b"a")), expect);
        }
        assert_eq!(ttl(cache.fetch(b"a", response(7, 1)).await), Some(7));
    }

    #[test]
    fn an_incomplete_alias_is_not_cached() {
        for (kind, expect) in [(RecordType::A, None), (RecordType::CNAME, Some(20))] {
            let mut message = Message::query();
            message.add_query(Query::query(Name::root(), kind));
            message.add_answer(Record::from_rdata(Name::root(), 20, RData::CNAME(CNAME(Name::root()))));
            assert_eq!(lifetime_s(&message.to_vec().unwrap()), expect, "{kind}");
        }
    }

    #[tokio::test]
    async fn the_size_and_number_of_responses_are_bounded() {
        let cache = Cache::default();
        assert!(cache.fetch(b"large", response(30, 400)).await.is_some() && cache.0.lock().is_empty());
        (0..=CACHE_ANSWERS_MAX).for_each(|number| drop(cache.slot(&number.to_be_bytes())));
        assert!(cache.0.lock().len() <= CACHE_ANSWERS_MAX);
    }
}
