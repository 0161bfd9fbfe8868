//! The result of resolving a query.

use hickory_server::proto::{op::ResponseCode, rr::Record};

/// The parts of a DNS response that depend on the lookup result.
pub struct Reply {
    pub code: ResponseCode,
    /// Whether the name belongs to the cluster.
    pub authoritative: bool,
    pub answers: Vec<Record>,
    pub authorities: Vec<Record>,
    pub additionals: Vec<Record>,
}

impl Reply {
    /// Creates a reply without records.
    pub fn empty(code: ResponseCode) -> Self {
        Self { code, authoritative: false, answers: vec![], authorities: vec![], additionals: vec![] }
    }
}
