//! What evaluations cost, in upstream's units. Costs are estimated when an expression is written and counted while it
//! runs; both must stay upstream's, because they decide which rules a cluster accepts.

mod actual;
mod call;
mod estimate;
mod range;

pub(crate) use actual::{after, before};
pub(crate) use estimate::estimate;
pub(crate) use range::Range;

/// The cost of each byte that is read.
pub(crate) const TRAVERSAL: f64 = 0.1;
/// The cost of each byte of a pattern.
pub(crate) const PATTERN: f64 = 0.25;
/// The cost of creating a list, a map and an object.
pub(crate) const LIST: u64 = 10;
pub(crate) const MAP: u64 = 30;
pub(crate) const RECORD: u64 = 40;
/// The cost of an authorization check: an expression can afford two.
const AUTHORIZE: u64 = 350_000;

/// How the cost of a function depends on its arguments.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Cost {
    /// Does not.
    One,
    /// `&&` and `||`: what their arguments cost.
    Logic,
    /// `?:`: the condition and the more expensive branch.
    Choice,
    /// `list[index]`.
    Element,
    /// `map[key]`.
    Entry,
    /// `==`.
    Equal,
    /// `!=`, and the order of texts.
    Compare,
    /// `+` of texts or bytes.
    JoinTexts,
    /// `+` of lists.
    JoinLists,
    /// `in` a list.
    Member,
    /// `bytes(text)`.
    ToBytes,
    /// `string(bytes)`.
    ToText,
    /// `startsWith` and `endsWith`.
    Affix,
    Contains,
    Matches,
    Find,
    /// Looks at all elements of a list, or at a text.
    Traverse,
    /// Reads the argument; the answer is as large.
    Scan,
    /// Reads the text it is called on; the answer is as large.
    Rewrite,
    Replace,
    Split,
    Join,
    Quote,
    /// `format`.
    Template,
    /// Reads the argument.
    Parse,
    /// Reads the argument and writes it again.
    ParseTwice,
    ContainsIp {
        text: bool,
    },
    ContainsCidr {
        text: bool,
    },
    /// `validate` of a format.
    Validate,
    Authorize,
    /// Parses a selector.
    Selector,
    /// Compares two lists this many times.
    Sets(u8),
    Slice,
    Flatten,
    Sort,
    SortBy,
    Range,
    Reverse,
    Distinct,
}
