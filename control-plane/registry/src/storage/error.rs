//! The one table that turns failures of the store into a Kubernetes `Status`.

use api::{
    Reason, Status,
    status::{Cause, CauseType, Details},
};
use store_client::Error;

/// What the caller is told.
pub(crate) fn status(error: &Error) -> Status {
    match error {
        Error::Compacted { .. } => Status::expired("The resourceVersion for the provided list is too old."),
        Error::FutureRevision { newest } => too_large(newest.0),
        Error::TooLarge(why) => {
            Status::failure(Reason::RequestEntityTooLarge, format!("Request is too large: {why}"))
        }
        Error::Slow => Status::expired("the watch fell behind and was cut off"),
        Error::NoSpace(why) => Status::unavailable(format!("the store is out of space: {why}")),
        Error::Outage(why) => Status::unavailable(format!("the store is unavailable: {why}")),
        Error::Unavailable(why) => Status::unavailable(format!("the store is unavailable: {why}")),
        Error::Timeout(why) => Status::timeout(format!("the store did not answer in time: {why}")),
        Error::LeaseNotFound
        | Error::LeaseExists
        | Error::Denied(_)
        | Error::Invalid(_)
        | Error::Internal(_) => Status::internal(error),
    }
}

/// Upstream's words for a resource version from the future. Clients know the cause, and list again.
pub(crate) fn too_large(current: i64) -> Status {
    let message = "Too large resource version";
    let cause =
        Cause { kind: CauseType::ResourceVersionTooLarge, message: message.into(), field: String::new() };
    let mut status = Status::timeout(format!("{message}: current: {current}"));
    status.details = Some(Box::new(Details { causes: vec![cause], ..Details::default() }));
    status
}

/// This server lacks what the store has. After a 429 clients try the same again; after other errors they list everything.
pub(crate) fn behind() -> Status {
    Status::too_many_requests("this server has not caught up with the store yet", 1)
}

/// The cache was emptied or replaced during a read.
pub(crate) fn replaced() -> Status {
    Status::too_many_requests("storage was reinitialized", 1)
}
