//! What a client is told.

use hickory_server::proto::{op::ResponseCode, rr::Record};

/// The parts of a response that depend on the answer.
pub struct Reply {
    pub code: ResponseCode,
    /// Whether the name is one of the cluster.
    pub authoritative: bool,
    pub answers: Vec<Record>,
    pub authorities: Vec<Record>,
    pub additionals: Vec<Record>,
}

impl Reply {
    /// Without records.
    pub fn empty(code: ResponseCode) -> Self {
        Self { code, authoritative: false, answers: vec![], authorities: vec![], additionals: vec![] }
    }
}
