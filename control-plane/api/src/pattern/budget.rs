//! Bounds the cost of compiling untrusted regular expressions.
//!
//! The engine limits only the size of the automaton. Before building it, the engine expands Unicode classes,
//! and visits every code point of a case-insensitive class: `(?i)\p{Any}` takes milliseconds although the
//! result is tiny. That cost is therefore estimated from the syntax tree first.
//!
//! One cost unit is one byte of automaton or one folded code point, which take a similar time.

use regex_automata::{meta::Regex, nfa::thompson::WhichCaptures};
use regex_syntax::{
    ast::{self, Ast, ClassSet, ClassSetItem, Flag},
    hir::{Class, HirKind, translate::Translator},
};

use crate::Invalid;

/// Cost of setting up the compiler for one pattern.
const PATTERN_COST: usize = 16 << 10;
/// Cost of looking up a Unicode class and merging its ranges.
const TABLE_COST: usize = 8 << 10;
/// Cost of a class such as `\p{age=16.0}`, which merges dozens of tables.
const PROPERTY_COST: usize = 128 << 10;
/// Cost of compiling one copy of a literal or class, even if it adds nothing to the automaton.
const ITEM_COST: usize = 8;
/// Maximum depth of the syntax tree. The compiler is recursive, and can overflow the stack at its default of 250.
const DEPTH_MAX: u32 = 64;
/// The width of a class that matches everything.
const CODE_POINTS: usize = 0x11_0000;
/// Approximate number of code points that have another case.
const CASED_CODE_POINTS: usize = 3_000;

pub(super) const TOO_LARGE: &str = "expression too large";

/// Limits the compilation cost of each pattern, and of all patterns together. Failed attempts count too.
#[derive(Clone, Debug)]
pub struct Budget {
    automaton_bytes_max: usize,
    syntax_cost_max: usize,
    total_max: usize,
    spent: usize,
}

impl Budget {
    /// Creates a budget for patterns that each compile to at most `automaton_bytes_max`. After they have cost
    /// more than `total_max`, further patterns are rejected.
    pub fn new(automaton_bytes_max: usize, total_max: usize) -> Self {
        let syntax_cost_max = automaton_bytes_max.saturating_mul(4);
        Self { automaton_bytes_max, syntax_cost_max, total_max, spent: 0 }
    }

    /// Sets the size limit without changing the limit on parsing. A repeated Unicode class, which takes one
    /// instruction per copy in Go, is cheap to parse but compiles to a large automaton.
    #[must_use]
    pub fn with_automaton_bytes_max(self, automaton_bytes_max: usize) -> Self {
        Self { automaton_bytes_max, ..self }
    }

    /// Keeps only the size limit, so that an object that was accepted under other limits keeps working.
    #[must_use]
    pub fn for_stored(self) -> Self {
        Self { syntax_cost_max: usize::MAX, total_max: usize::MAX, ..self }
    }

    /// The cost of all patterns so far.
    pub fn spent(&self) -> usize {
        self.spent
    }

    /// Whether further patterns are rejected.
    pub fn is_exhausted(&self) -> bool {
        self.spent > self.total_max
    }

    /// Compiles a pattern in Rust's syntax. A `prefilter` speeds up searches of long texts, but its cost is
    /// not counted, so it is suitable only for a single short pattern.
    pub(crate) fn build(&mut self, text: &str, prefilter: bool) -> Result<Regex, Invalid> {
        if self.is_exhausted() {
            return Err("the regular expressions are too large in total".into());
        }
        let mut estimate = Estimate { text, cost: 0, max: self.syntax_cost_max, folds: false, merge_cost: 0 };
        let tree = estimate.parse();
        self.spend(estimate.cost.min(estimate.max));
        let hir = Translator::new().translate(text, &tree?).map_err(|why| Invalid(why.kind().to_string()))?;
        // No caller reads capture groups, and an abandoned attempt to build a DFA would not be counted.
        let config = Regex::config().which_captures(WhichCaptures::Implicit).onepass(false).dfa(false);
        let config = config.auto_prefilter(prefilter).nfa_size_limit(Some(self.automaton_bytes_max));
        let built = Regex::builder().configure(config).build_from_hir(&hir);
        self.spend(built.as_ref().map_or(self.automaton_bytes_max, Regex::memory_usage));
        built.map_err(|_| TOO_LARGE.into())
    }

    pub(super) fn spend(&mut self, cost: usize) {
        self.spent = self.spent.saturating_add(cost);
    }
}

/// Returns the cost of unrolling the repetitions of a pattern in Rust's syntax, for callers that configure the
/// engine themselves. Fails if the pattern is invalid, or too deeply nested to compile safely.
pub fn unrolled_cost(text: &str) -> Result<usize, Invalid> {
    parse(text).map(|tree| unroll(&tree))
}

fn parse(text: &str) -> Result<Ast, Invalid> {
    let mut parser = ast::parse::ParserBuilder::new().nest_limit(DEPTH_MAX).build();
    parser.parse(text).map_err(|why| Invalid(why.kind().to_string()))
}

/// The size limit does not bound this cost, because duplicate alternatives are merged again for each copy.
fn unroll(node: &Ast) -> usize {
    use ast::RepetitionRange::{AtLeast, Bounded, Exactly};
    let sum = |nodes: &[Ast]| nodes.iter().map(unroll).fold(0, usize::saturating_add);
    match node {
        Ast::Repetition(repetition) => {
            let copies = match repetition.op.kind {
                ast::RepetitionKind::Range(Exactly(count) | AtLeast(count) | Bounded(_, count)) => count,
                _ => 1,
            };
            unroll(&repetition.ast).saturating_mul(copies.max(1) as usize)
        }
        Ast::Group(group) => unroll(&group.ast),
        Ast::Concat(all) => sum(&all.asts),
        Ast::Alternation(all) => sum(&all.asts),
        _ => ITEM_COST,
    }
}

/// The cost of parsing a pattern and expanding its classes.
struct Estimate<'a> {
    text: &'a str,
    cost: usize,
    max: usize,
    /// Whether an `i` flag has occurred. Ignoring the end of its scope can only overestimate.
    folds: bool,
    /// Cost of each further class. After a Unicode class, it may be merged with hundreds of ranges.
    merge_cost: usize,
}

impl Estimate<'_> {
    fn parse(&mut self) -> Result<Ast, Invalid> {
        // Merging the items of a class, or alternative classes, takes quadratic time.
        self.add(self.text.len().saturating_mul(32 + self.text.len() / 512))?;
        self.add(PATTERN_COST)?;
        let tree = parse(self.text)?;
        self.add(unroll(&tree))?;
        ast::visit(&tree, self)?;
        Ok(tree)
    }

    /// Charges for a set and returns an upper bound on its width. The parser limits the recursion depth.
    fn set(&mut self, set: &ClassSet) -> Result<usize, Invalid> {
        let width = match set {
            ClassSet::Item(item) => self.item(item)?,
            ClassSet::BinaryOp(operation) => self.set(&operation.lhs)? + self.set(&operation.rhs)?,
        };
        self.fold(width.min(CODE_POINTS))
    }

    fn item(&mut self, item: &ClassSetItem) -> Result<usize, Invalid> {
        let (width, is_negated) = match item {
            ClassSetItem::Empty(_) | ClassSetItem::Literal(_) => (1, false),
            ClassSetItem::Range(range) => (range.end.c as usize - range.start.c as usize + 1, false),
            ClassSetItem::Ascii(class) => (self.fold(128)?, class.negated),
            ClassSetItem::Unicode(class) => (self.unicode(class)?, false),
            ClassSetItem::Perl(class) => (self.table(&Ast::class_perl(class.clone()))?, false),
            ClassSetItem::Bracketed(class) => (self.set(&class.kind)?, class.negated),
            ClassSetItem::Union(union) => {
                let add = |sum: usize, item| self.item(item).map(|width| sum.saturating_add(width));
                (union.items.iter().try_fold(0, add)?, false)
            }
        };
        Ok(if is_negated { CODE_POINTS } else { width })
    }

    fn unicode(&mut self, class: &ast::ClassUnicode) -> Result<usize, Invalid> {
        if matches!(class.kind, ast::ClassUnicodeKind::NamedValue { .. }) {
            self.add(PROPERTY_COST)?;
        }
        let width = self.table(&Ast::class_unicode(class.clone()))?;
        // The engine folds a class before negating it.
        self.fold(if class.is_negated() { CODE_POINTS.saturating_sub(width) } else { width })?;
        Ok(width)
    }

    /// Charges for a named class and returns its width.
    fn table(&mut self, class: &Ast) -> Result<usize, Invalid> {
        self.add(TABLE_COST)?;
        self.merge_cost = TABLE_COST / 2;
        let hir =
            Translator::new().translate(self.text, class).map_err(|why| Invalid(why.kind().to_string()))?;
        let HirKind::Class(Class::Unicode(class)) = hir.kind() else { return Ok(1) };
        Ok(class.iter().map(|range| range.len()).sum())
    }

    /// Charges for folding and merging a class of `width` code points, and returns `width`.
    fn fold(&mut self, width: usize) -> Result<usize, Invalid> {
        self.add(self.merge_cost)?;
        if self.folds {
            // Each cased code point adds a range that must be sorted.
            self.add(width + 8 * width.min(CASED_CODE_POINTS))?;
        }
        Ok(width)
    }

    fn add(&mut self, cost: usize) -> Result<(), Invalid> {
        self.cost = self.cost.saturating_add(cost);
        if self.cost > self.max { Err(TOO_LARGE.into()) } else { Ok(()) }
    }
}

impl ast::Visitor for &mut Estimate<'_> {
    type Output = ();
    type Err = Invalid;

    fn finish(self) -> Result<(), Invalid> {
        Ok(())
    }

    fn visit_pre(&mut self, node: &Ast) -> Result<(), Invalid> {
        let folds = |flags: &ast::Flags| flags.flag_state(Flag::CaseInsensitive) == Some(true);
        match node {
            Ast::Flags(set) => self.folds |= folds(&set.flags),
            Ast::Group(group) => self.folds |= group.flags().is_some_and(folds),
            Ast::ClassPerl(_) => _ = self.table(node)?,
            Ast::ClassUnicode(class) => _ = self.unicode(class)?,
            Ast::ClassBracketed(class) => _ = self.set(&class.kind)?,
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_wide_folded_class_is_charged() {
        let build = |text: &str| Budget::new(128 << 10, 0).build(text, false);
        for class in [r"\p{Any}", r"\P{Any}", r"[a\S]", "[a[^b]]", "[a[:^digit:]]", r"[a&&a-\x{10ffff}]"] {
            build(class).expect(class);
            for text in [format!("(?i){class}"), format!("(?si:{class})"), format!("(?x)( ?i){class}")] {
                assert_eq!(build(&text).unwrap_err().0, TOO_LARGE, "{text}");
            }
        }
    }

    #[test]
    fn deep_nesting_and_repeated_duplicates_are_rejected() {
        for (count, is_accepted) in [(20, true), (240, false)] {
            for text in [format!("a{}", "*".repeat(count)), format!("(?:{}ab){{500}}", "ab|".repeat(count))] {
                assert_eq!(Budget::new(128 << 10, 0).build(&text, false).is_ok(), is_accepted, "{text}");
            }
        }
    }

    #[test]
    fn failed_patterns_exhaust_the_budget() {
        for text in ["(", r"\pL{9}", r"(?i)\p{Any}"] {
            let mut budget = Budget::new(128 << 10, PATTERN_COST);
            budget.build(text, false).unwrap_err();
            budget.build("a", false).unwrap_err();
            budget.for_stored().build(r"(?i)\p{Any}", false).unwrap();
        }
    }

    #[test]
    fn merging_with_a_unicode_class_is_charged() {
        let fits = |first| {
            Budget::new(128 << 10, 0).build(&format!("{first}{}", "|[ab]".repeat(200)), false).is_ok()
        };
        assert!(fits("[cd]") && !fits(r"\pL"));
    }
}
