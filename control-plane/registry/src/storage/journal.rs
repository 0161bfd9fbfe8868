//! The record of who wrote: each write puts its author under one key, whose revisions are the journal.

use serde::{Deserialize, Serialize};
use store_client::Op;

use crate::{Caller, clock, limits};

pub(crate) const JOURNAL: &str = "/history/author";

/// Who made a revision, and when.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Author {
    /// Microseconds since 1970.
    pub(crate) time: i64,
    pub(crate) user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) impersonator: String,
    /// In the archive: why the value is not there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lost: Option<String>,
}

/// The step of a transaction that records its author.
pub(crate) fn entry(caller: &Caller) -> Op {
    let cut = |name: &str| -> String { name.chars().take(limits::AUTHOR_CHARS_MAX).collect() };
    let time = clock::timestamp().as_microsecond();
    let author =
        Author { time, user: cut(&caller.user), impersonator: cut(&caller.impersonator), lost: None };
    Op::put(JOURNAL, serde_json::to_vec(&author).expect("strings and numbers encode"))
}
