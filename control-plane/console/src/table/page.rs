//! Pure row selection for a table page: filters rows and sorts only as much as the page needs.

use std::cmp::Ordering;

use api::quantity::Quantity;

use super::columns::{Cells, Sort};
use crate::search_terms::{Subject, Words};

/// The search, sort and pagination parameters of a table request.
#[derive(Clone)]
pub(super) struct PageQuery {
    pub(super) words: Words,
    pub(super) sort: Sort,
    pub(super) is_descending: bool,
    pub(super) offset: usize,
    /// The page size, at least 1.
    pub(super) limit: usize,
}

/// The rows selected for a page.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Page {
    /// Indexes of the page's rows among all candidates.
    pub(super) rows: Vec<usize>,
    pub(super) matched: usize,
    pub(super) offset: usize,
}

/// An object, with its cells if they were read.
pub(super) type Candidate<'a> = (Subject<'a>, Option<&'a Cells>);

/// A sort key, compared by number and then by text. Unindexed rows have `None` and sort last.
type Key<'a> = Option<(i64, &'a str)>;

impl PageQuery {
    pub(super) fn needs_cells(&self) -> bool {
        !self.words.is_empty() || matches!(self.sort, Sort::Time(_) | Sort::Text(_))
    }

    /// Selects a page in linear time. `all` must be ordered by namespace and name, which also breaks ties.
    pub(super) fn select<'a>(&mut self, all: impl Iterator<Item = Candidate<'a>>) -> Page {
        let mut found: Vec<(Key<'a>, usize)> = Vec::new();
        for (at, (subject, cells)) in all.enumerate() {
            if self.words.match_all(Subject { text: cells.map_or("", |cells| &*cells.text), ..subject }) {
                found.push((key(self.sort, at, subject.name, cells), at));
            }
        }
        let matched = found.len();
        let last_page = matched.saturating_sub(1) / self.limit * self.limit;
        let offset = if self.offset < matched { self.offset } else { last_page };
        let is_descending = self.is_descending;
        let order = |(a, a_at): &(Key<'a>, usize), (b, b_at): &(Key<'a>, usize)| match (a, b) {
            (Some(a), Some(b)) => {
                let order = a.0.cmp(&b.0).then_with(|| natural_cmp(a.1, b.1)).then(a_at.cmp(b_at));
                if is_descending { order.reverse() } else { order }
            }
            _ => (a.is_none(), a_at).cmp(&(b.is_none(), b_at)),
        };
        if offset + self.limit < matched {
            found.select_nth_unstable_by(offset + self.limit, order);
            found.truncate(offset + self.limit);
        }
        if offset > 0 {
            found.select_nth_unstable_by(offset, order);
        }
        found[offset..].sort_unstable_by(order);
        Page { rows: found[offset..].iter().map(|(_, at)| *at).collect(), matched, offset }
    }
}

fn key<'a>(sort: Sort, position: usize, name: &'a str, cells: Option<&'a Cells>) -> Key<'a> {
    match sort {
        Sort::Key => Some((i64::try_from(position).ok()?, "")),
        Sort::Name => Some((0, name)),
        // The column shows an age, so negate the timestamp to sort the newest object first.
        Sort::Time(at) => Some((-*cells?.times.get(at)?, "")),
        Sort::Text(at) => {
            let cell = cells?.cell(at);
            let size =
                Some(cell).filter(|cell| cell.ends_with('i')).and_then(|cell| cell.parse::<Quantity>().ok());
            Some((size.map_or(0, Quantity::units), cell))
        }
    }
}

/// Compares runs of digits as numbers, so that `web-9` is before `web-10`.
fn natural_cmp(a: &str, b: &str) -> Ordering {
    let (mut a, mut b) = (a.as_bytes(), b.as_bytes());
    while let (Some(first), Some(second)) = (a.first(), b.first()) {
        let order;
        if first.is_ascii_digit() && second.is_ascii_digit() {
            let ((x, a_rest), (y, b_rest)) = (number(a), number(b));
            (order, a, b) = (x.len().cmp(&y.len()).then_with(|| x.cmp(y)), a_rest, b_rest);
        } else {
            (order, a, b) = (first.cmp(second), &a[1..], &b[1..]);
        }
        if order.is_ne() {
            return order;
        }
    }
    a.len().cmp(&b.len())
}

/// Splits `text` into its leading digits, without leading zeros, and the remainder.
fn number(text: &[u8]) -> (&[u8], &[u8]) {
    let (digits, rest) = text.split_at(text.iter().take_while(|byte| byte.is_ascii_digit()).count());
    (&digits[digits.iter().take_while(|byte| **byte == b'0').count()..], rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pairs of name and cell. An empty cell marks an unindexed row.
    const ALL: [(&str, &str); 5] =
        [("web-10", "2Gi"), ("web-9", "500Mi"), ("db", ""), ("web-2", "10Gi"), ("x", "2Gi")];

    fn page(search: &str, sort: Sort, is_descending: bool, offset: usize, limit: usize) -> Page {
        let cells = ALL.map(|(_, cell)| Cells { text: cell.into(), ..Cells::default() });
        let all = ALL.iter().zip(&cells).map(|((name, cell), cells)| {
            (Subject { name, ..Subject::default() }, Some(cells).filter(|_| !cell.is_empty()))
        });
        PageQuery { words: Words::parse(search).unwrap(), sort, is_descending, offset, limit }.select(all)
    }

    #[test]
    fn numbers_and_sizes_are_sorted_by_value_and_unread_rows_come_last() {
        assert_eq!(page("", Sort::Key, true, 0, 9).rows, [4, 3, 2, 1, 0]);
        assert_eq!(page("", Sort::Name, false, 0, 9).rows, [2, 3, 1, 0, 4]);
        assert_eq!(page("", Sort::Text(0), false, 0, 9).rows, [1, 0, 4, 3, 2]);
        assert_eq!(page("", Sort::Text(0), true, 0, 9).rows, [3, 4, 0, 1, 2]);
    }

    #[test]
    fn pages_are_pieces_of_the_whole_order() {
        let whole = page("", Sort::Text(0), false, 0, 9).rows;
        let pieces = [0, 2, 4].map(|offset| page("", Sort::Text(0), false, offset, 2).rows);
        assert_eq!(pieces.concat(), whole);
        assert_eq!(
            page("web gi", Sort::Key, false, usize::MAX, 1),
            Page { rows: vec![3], matched: 2, offset: 1 }
        );
        assert_eq!(page("nothing", Sort::Key, false, 7, 2), Page { rows: vec![], matched: 0, offset: 0 });
    }
}
