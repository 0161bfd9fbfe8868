//! The single mapping from store errors to Kubernetes `Status` errors.
//!
//! client-go repeats any request whose response has `Retry-After`, so a write with an unknown outcome never
//! gets a retry delay (invariant C12). A `deletecollection` may get one after it has deleted some objects.

use api::{
    Reason, Status,
    status::{Cause, CauseType, Details},
};
use store_client::{Error, Outage};

/// Converts a store error to the status returned to the client.
pub(crate) fn status(error: &Error) -> Status {
    match error {
        Error::Compacted { .. } => Status::expired("The resourceVersion for the provided list is too old."),
        Error::FutureRevision { newest } => too_large(newest.0),
        Error::TooLarge(why) => {
            Status::failure(Reason::RequestEntityTooLarge, format!("Request is too large: {why}"))
        }
        Error::Slow => Status::expired("the watch fell behind and was cut off"),
        Error::NoSpace(why) => Status::unavailable(format!("the store is out of space: {why}")),
        Error::Outage(why) => {
            let status = Status::unavailable(format!("the store is unavailable: {why}"));
            match why {
                Outage::NoLeader | Outage::Busy | Outage::Learner | Outage::NotReady => {
                    without_effect(status)
                }
                _ => status,
            }
        }
        Error::Unavailable(why) => Status::unavailable(format!("the store is unavailable: {why}")),
        Error::Timeout(why) => Status::timeout(format!("the store did not respond in time: {why}")),
        _ => Status::internal(error),
    }
}

/// Adds a retry delay to an outage or timeout of the store. The request must have had no effect.
pub(crate) fn without_effect(mut status: Status) -> Status {
    if status.is(Reason::ServiceUnavailable) || status.is(Reason::Timeout) {
        // The details of `too_large` tell the client to relist instead.
        status
            .details
            .get_or_insert_with(|| Box::new(Details { retry_after_seconds: Some(1), ..Details::default() }));
    }
    status
}

/// Returns upstream's error for a future resource version. Clients recognize its cause and relist.
pub(crate) fn too_large(current: i64) -> Status {
    let message = "Too large resource version";
    let cause =
        Cause { kind: CauseType::ResourceVersionTooLarge, message: message.into(), field: String::new() };
    let mut status = Status::timeout(format!("{message}: current: {current}"));
    status.details = Some(Box::new(Details { causes: vec![cause], ..Details::default() }));
    status
}

/// Returns the error for a server that lags behind the store. The status is 429, because clients retry on a
/// 429 but relist on other errors.
pub fn behind() -> Status {
    Status::too_many_requests("this server has not caught up with the store yet", 1)
}

/// Returns the error for a cache that was cleared or replaced during a read.
pub(crate) fn replaced() -> Status {
    Status::too_many_requests("storage was reinitialized", 1)
}
