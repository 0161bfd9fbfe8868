//! Static cost estimates for function calls.

use super::{AUTHORIZE, Cost, LIST, PATTERN, RECORD, Range, TRAVERSAL};
use crate::types::Type;

/// Statically known properties of an argument.
#[derive(Clone, Debug)]
pub(super) struct Operand {
    /// The size range, or `None` if unbounded.
    pub size: Option<Range>,
    pub of: Type,
    /// The element size, if the operand is a list with a known schema.
    pub elements: Option<Range>,
    /// The value of an int literal.
    pub literal: Option<i64>,
}

impl Operand {
    fn size(&self) -> Range {
        self.size.unwrap_or(Range::UNKNOWN)
    }

    fn read(&self) -> Range {
        self.size().scaled(TRAVERSAL)
    }

    fn number(&self, otherwise: u64) -> u64 {
        self.literal.map_or(otherwise, |value| u64::try_from(value).unwrap_or(0))
    }
}

/// The cost of a call, excluding its arguments, and the size of its result.
pub(super) type Estimate = (Range, Option<Range>);

/// Estimates a call. For a method, `args` starts with the receiver.
pub(super) fn estimate(cost: Cost, args: &[Operand]) -> Estimate {
    let one = Range::exactly(1);
    let size = |at: usize| args.get(at).map_or(Range::UNKNOWN, Operand::size);
    let read = |at: usize| size(at).scaled(TRAVERSAL);
    let searched = || size(0).plus(one).scaled(TRAVERSAL).times(size(1).scaled(PATTERN));
    let made = |factor: f64, size: Range| (size.scaled(factor).plus(Range::exactly(1 + LIST)), Some(size));
    match cost {
        Cost::One | Cost::Element | Cost::Entry => (one, None),
        Cost::Logic | Cost::Choice => (Range::default(), None),
        Cost::Equal | Cost::Compare => (equality(cost, args), None),
        Cost::JoinTexts => (size(0).plus(size(1)).scaled(TRAVERSAL), Some(size(0).plus(size(1)))),
        Cost::JoinLists => (one, Some(size(0).plus(size(1)))),
        Cost::Member => (size(1), None),
        Cost::ToBytes => (read(0), Some(Range { min: size(0).min, max: size(0).max.saturating_mul(4) })),
        Cost::ToText => (read(0), Some(Range { min: size(0).min / 4, max: size(0).max })),
        Cost::Quote => {
            let doubled = Range { min: size(0).min, max: size(0).max.saturating_mul(2) };
            (read(0), Some(doubled.plus(Range::exactly(2))))
        }
        Cost::Template | Cost::Parse => (read(0), None),
        Cost::ParseTwice => (size(0).scaled(2.0 * TRAVERSAL), None),
        // Kubernetes estimates the cost from the length of the prefix or suffix, but charges at runtime by
        // the length of the receiver string.
        Cost::Affix => (read(1), None),
        Cost::Contains => (read(0).times(read(1)), None),
        Cost::Matches => (searched(), None),
        Cost::Find => (searched(), Some(Range { min: 0, max: size(0).max })),
        Cost::Traverse => (traversal(&args[0]), None),
        Cost::Scan | Cost::Rewrite => (read(0), Some(size(0))),
        Cost::Replace => (size(0).scaled(2.0 * TRAVERSAL), Some(replaced_size(size(0), size(1), size(2)))),
        Cost::Split => {
            let max = args
                .get(2)
                .map_or(size(0).max, |count| count.literal.map_or(size(0).max, i64::cast_unsigned));
            (size(0).scaled(2.0 * TRAVERSAL), Some(Range { min: 0, max }))
        }
        Cost::Join => {
            let joined = joined_size(&args[0], args.get(1));
            (joined.scaled(TRAVERSAL), Some(joined))
        }
        Cost::ContainsIp { text } => (network(text, size(1)), None),
        Cost::ContainsCidr { text } => {
            (network(text, size(1)).plus(ADDRESS.scaled(TRAVERSAL)).plus(one), None)
        }
        Cost::Validate => (read(1).scaled(PATTERN_SIZE_ESTIMATED * PATTERN), None),
        Cost::Authorize => (Range::exactly(AUTHORIZE), None),
        Cost::Selector => (selector(size(1)), None),
        Cost::Sets(times) => (size(0).times(size(1)).scaled(f64::from(times)).plus(one), None),
        Cost::Slice => {
            let (start, end) = (args[1].number(0), args[2].number(size(0).max));
            made(1.0, Range::exactly(end.wrapping_sub(start)))
        }
        Cost::Range => made(1.0, Range::exactly(args[0].number(u64::MAX))),
        Cost::Reverse => made(1.0, size(0)),
        Cost::Flatten => made(args.get(1).map_or(1, |depth| depth.number(u64::MAX)) as f64, size(0)),
        Cost::Distinct => made(2.0, size(0).times(size(0))),
        Cost::Sort => made(comparison(&args[0]), size(0).times(size(0))),
        Cost::SortBy => made(comparison(&args[1]), size(1).times(size(1))),
    }
}

/// The assumed pattern length of a named format, in bytes.
const PATTERN_SIZE_ESTIMATED: f64 = 128.0;
/// The size of an IP address in bytes.
const ADDRESS: Range = Range { min: 4, max: 16 };

fn network(text: bool, other: Range) -> Range {
    let compared = ADDRESS.plus(ADDRESS).scaled(TRAVERSAL);
    if text { compared.plus(other.scaled(TRAVERSAL)) } else { compared }
}

fn selector(length: Range) -> Range {
    let requirements = length.scaled(0.5).scaled((LIST + RECORD) as f64);
    Range::exactly(LIST).plus(length.scaled(TRAVERSAL)).plus(requirements)
}

fn equality(cost: Cost, args: &[Operand]) -> Range {
    if cost == Cost::Equal
        && let (Type::Named(left), Type::Named(right)) = (&args[0].of, &args[1].of)
        && left == right
    {
        return match *left {
            "kubernetes.URL" => {
                Range { min: 1, max: args[1].size.map_or(1, |size| size.max) }.scaled(TRAVERSAL)
            }
            "kubernetes.NamedFormat" => Range { min: 1, max: 64 }.scaled(TRAVERSAL),
            _ => Range::exactly(1),
        };
    }
    let smaller = args[0].size().max.min(args[1].size().max);
    Range { min: smaller.min(1), max: smaller }.scaled(TRAVERSAL)
}

/// The cost of visiting every element, including the contents of strings and bytes.
fn traversal(target: &Operand) -> Range {
    let [of, ..] = target.of.parameters() else { return target.read() };
    let one = Range::exactly(1);
    let element = match of {
        Type::String | Type::Bytes => one.plus(target.elements.unwrap_or(Range::UNKNOWN).scaled(TRAVERSAL)),
        _ => one,
    };
    target.size().times(element)
}

fn comparison(list: &Operand) -> f64 {
    match list.of.parameters() {
        [Type::String | Type::Bytes] => 2.0 + TRAVERSAL,
        _ => 2.0,
    }
}

fn joined_size(list: &Operand, separator: Option<&Operand>) -> Range {
    let count = list.size();
    let texts = match list.of.parameters() {
        [] => Range::default(),
        _ => count.times(list.elements.unwrap_or(Range::UNKNOWN)),
    };
    let gaps = Range { min: count.min.saturating_sub(1), max: count.max.saturating_sub(1) };
    separator.map_or(texts, |separator| texts.plus(separator.size().times(gaps)))
}

/// The size of a string after replacing `old` with `new`.
fn replaced_size(text: Range, old: Range, new: Range) -> Range {
    // An empty `old` matches around every character. Otherwise the longest result replaces the shortest `old`
    // with the longest `new`, unless that does not grow the string.
    let (most, kept_most) = if old.min == 0 {
        (text.max.saturating_add(1), text.max)
    } else if new.max <= old.min {
        (0, text.max)
    } else {
        (text.max.div_ceil(old.min), 0)
    };
    let (least, kept_least) = if old.max == 0 {
        (text.min.saturating_add(1), text.min)
    } else if old.max <= new.min {
        (0, text.min)
    } else {
        (text.min.div_ceil(old.max), 0)
    };
    Range { min: least, max: most }.times(new).plus(Range { min: kept_least, max: kept_most })
}
