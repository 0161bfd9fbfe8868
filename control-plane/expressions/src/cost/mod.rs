//! The CEL cost model, in upstream's units. Cost is estimated at compile time and tracked during evaluation.
//! Both must match upstream, because they determine which rules a cluster accepts.

mod actual;
mod call;
mod estimate;
mod range;

pub(crate) use actual::{after, before};
pub(crate) use estimate::estimate;
pub(crate) use range::Range;

/// The CEL cost units charged for each byte that a function reads.
pub(crate) const TRAVERSAL: f64 = 0.1;
/// The cost per byte of a regular expression.
pub(crate) const PATTERN: f64 = 0.25;
/// The CEL costs of creating a list, a map and an object, respectively.
pub(crate) const LIST: u64 = 10;
pub(crate) const MAP: u64 = 30;
pub(crate) const RECORD: u64 = 40;
/// The cost of an authorization check. The per-expression cost limit allows two checks.
const AUTHORIZE: u64 = 350_000;

/// How the cost of a function depends on its arguments.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Cost {
    /// A constant cost of 1.
    One,
    /// `&&` and `||`: only the cost of the operands.
    Logic,
    /// `?:`: the cost of the condition plus the more expensive branch.
    Choice,
    /// `list[index]`.
    Element,
    /// `map[key]`.
    Entry,
    /// `==`.
    Equal,
    /// `!=`, and ordering comparisons of strings or bytes.
    Compare,
    /// Concatenation of strings or bytes.
    JoinTexts,
    /// Concatenation of lists.
    JoinLists,
    /// `value in list`.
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
    /// Traverses a list or string.
    Traverse,
    /// The function scans its argument and returns a result of the same size.
    Scan,
    /// Scans the receiver string and returns a result of the same size.
    Rewrite,
    Replace,
    Split,
    Join,
    Quote,
    /// String formatting with `format`.
    Template,
    /// Parses the argument.
    Parse,
    /// The function parses its argument and then formats it, so it traverses the text twice.
    ParseTwice,
    ContainsIp {
        text: bool,
    },
    ContainsCidr {
        text: bool,
    },
    /// `validate` on a named format.
    Validate,
    Authorize,
    /// Parses a selector.
    Selector,
    /// A set operation. The field is the number of times that the two lists are compared.
    Sets(u8),
    Slice,
    Flatten,
    Sort,
    SortBy,
    Range,
    Reverse,
    Distinct,
}
