//! User-supplied regular expressions. Every node compiles the regexes of all namespaces, so each object and
//! namespace has a budget, and compiled regexes are cached across plans.
//!
//! As in RE2, `\w`, `\d` and case-insensitive matching are ASCII-only, which suffices for paths and headers.
//! Only the NFA is built, because faster engines can use megabytes of memory per regex and thread.

use std::{
    cell::Cell,
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use regex_automata::{PatternID, meta::Regex, util::syntax};

use crate::limits;

/// A compiled regular expression. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Pattern(Arc<Matcher>);

#[derive(Debug)]
enum Matcher {
    Regex(Regex),
    Start(String),
}

impl Pattern {
    /// Compiles a regex without counting it against any namespace's regex memory budget. Returns `None` if it
    /// is invalid or too large.
    pub fn new(text: &str) -> Option<Self> {
        compile(text).0
    }

    /// Creates a case-insensitive prefix matcher. It compiles no regex, so it uses no regex memory budget.
    pub(crate) fn starting_with(text: &str) -> Self {
        Self(Arc::new(Matcher::Start(text.to_owned())))
    }

    /// Returns whether the pattern matches. Returns false if matching could exceed the remaining work budget.
    pub(crate) fn is_match(&self, text: &str, work: &Work) -> bool {
        match &*self.0 {
            Matcher::Regex(regex) => {
                // In the worst case, matching visits every regex state for each input byte. A rewrite
                // searches again and copies the capture groups at each step.
                let per_byte = regex.memory_usage() * (1 + regex.captures_len() / 8);
                work.spend(per_byte.saturating_mul(text.len())) && regex.is_match(text)
            }
            Matcher::Start(start) => {
                text.get(..start.len()).is_some_and(|own| own.eq_ignore_ascii_case(start))
            }
        }
    }

    /// Returns the capture groups by number, or `None` without a match. Unmatched groups are empty.
    pub fn groups<'t>(&self, text: &'t str) -> Option<Vec<&'t str>> {
        let Matcher::Regex(regex) = &*self.0 else { return None };
        let mut found = regex.create_captures();
        regex.captures(text, &mut found);
        let groups =
            found.iter().map(|span| span.and_then(|span| text.get(span.range())).unwrap_or_default());
        found.is_match().then(|| groups.collect())
    }

    /// Returns the number of a named capture group.
    pub(crate) fn group_number(&self, name: &str) -> Option<usize> {
        let Matcher::Regex(regex) = &*self.0 else { return None };
        regex.group_info().to_index(PatternID::ZERO, name)
    }
}

/// The matching cost of one request. It is limited because all namespaces share the proxy's threads.
#[derive(Default)]
pub(crate) struct Work(Cell<usize>);

impl Work {
    /// Adds `amount` to the request's rule matching cost. Returns false if the total exceeds the limit.
    pub fn spend(&self, amount: usize) -> bool {
        self.0.set(self.0.get().saturating_add(amount));
        !self.is_exhausted()
    }

    pub fn is_exhausted(&self) -> bool {
        self.0.get() > limits::MATCH_WORK_MAX
    }
}

/// A compiled regex (`None` if invalid) and its cost in bytes.
type Compiled = (Option<Pattern>, usize);

/// The regexes compiled for the last two routing plans. Pass the same cache each time the plan is recomputed.
#[derive(Clone, Debug, Default)]
pub struct Cache(Arc<Mutex<Generations>>);

#[derive(Debug, Default)]
struct Generations {
    current: HashMap<String, Compiled>,
    previous: HashMap<String, Compiled>,
}

impl Cache {
    fn lock(&self) -> MutexGuard<'_, Generations> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, text: &str) -> Compiled {
        let Generations { current, previous } = &mut *self.lock();
        let entry = current.entry(text.to_owned());
        entry.or_insert_with(|| previous.remove(text).unwrap_or_else(|| compile(text))).clone()
    }
}

/// Compiles regexes for one plan. A cached regex counts against the budget like a newly compiled one, so that
/// all nodes accept the same rules regardless of their cache contents.
#[derive(Debug, Default)]
pub(crate) struct Patterns {
    cache: Cache,
    spent_by_namespace: HashMap<String, usize>,
}

impl Patterns {
    /// Starts a plan, and evicts the regexes that the previous plan did not use.
    pub fn new(cache: &Cache) -> Self {
        let Generations { current, previous } = &mut *cache.lock();
        *previous = std::mem::take(current);
        Self { cache: cache.clone(), spent_by_namespace: HashMap::new() }
    }

    /// Returns the regex budget for the next object in a namespace.
    pub fn budget(&mut self, namespace: &str) -> Budget<'_> {
        let by_namespace = self.spent_by_namespace.entry(namespace.to_owned()).or_default();
        Budget { cache: &self.cache, by_namespace, by_object: 0 }
    }
}

/// The regex budget used by one object and its namespace.
pub(crate) struct Budget<'a> {
    cache: &'a Cache,
    by_namespace: &'a mut usize,
    by_object: usize,
}

impl Budget<'_> {
    /// Compiles a regex. The error is a sentence fragment that starts with "is".
    pub(crate) fn compile(&mut self, text: &str) -> Result<Pattern, &'static str> {
        self.check()?;
        let (pattern, cost) = self.cache.get(text);
        self.by_object += cost;
        *self.by_namespace += cost;
        self.check()?;
        pattern.ok_or("is not a valid RE2 regular expression, uses Unicode classes, or is too large")
    }

    fn check(&self) -> Result<(), &'static str> {
        if self.by_object > limits::REGEX_OBJECT_BYTES_MAX {
            return Err("exceeds the per-object regular expression budget");
        }
        if *self.by_namespace > limits::REGEX_NAMESPACE_BYTES_MAX {
            return Err("exceeds the per-namespace regular expression budget");
        }
        Ok(())
    }
}

fn compile(text: &str) -> Compiled {
    // A regex that fails to compile counts against the memory budget at the maximum size, because compilation
    // may have reached the size limit.
    let failed = (None, limits::REGEX_BYTES_MAX);
    if text.len() > limits::REGEX_TEXT_BYTES_MAX || has_foreign_flag(text) {
        return failed;
    }
    let Ok(unrolled @ ..=limits::REGEX_BYTES_MAX) = api::pattern::unrolled_cost(text) else { return failed };
    let engines =
        Regex::config().hybrid(false).dfa(false).onepass(false).backtrack(false).auto_prefilter(false);
    let config = engines.utf8_empty(false).nfa_size_limit(Some(limits::REGEX_BYTES_MAX));
    let syntax = syntax::Config::new().unicode(false).utf8(false);
    let Ok(regex) = Regex::builder().configure(config).syntax(syntax).build(text) else { return failed };
    // A search stores the offsets of every capture group for every regex state.
    let cost = limits::REGEX_BYTES_MIN + text.len() + regex.memory_usage() * (1 + regex.captures_len());
    (Some(Pattern(Arc::new(Matcher::Regex(regex)))), cost.max(unrolled))
}

/// Returns whether a regex uses the `u` or `x` flag, which RE2 lacks. `u` enables Unicode mode, in which a
/// single character class takes milliseconds to compile. `x` makes whitespace insignificant, which could hide
/// a `u` flag from this check.
fn has_foreign_flag(text: &str) -> bool {
    text.split("(?").skip(1).any(|rest| {
        let (flags, rest) =
            rest.split_at(rest.bytes().take_while(|c| c.is_ascii_alphabetic() || *c == b'-').count());
        flags.contains(['u', 'x']) && rest.starts_with([':', ')'])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regexes_use_re2_syntax_and_have_a_size_limit() {
        let pattern = Pattern::new(r"(?i)^/(\w{3})(x)?([^/].*)").unwrap();
        assert_eq!(pattern.groups("/Abc-d"), Some(vec!["/Abc-d", "Abc", "", "-d"]));
        assert_eq!(pattern.groups("/a"), None);
        for refused in [r"\pL", r"(?iu)\pL", r"(?x)( ?u)\pL", "(a{1000}){1000}", "(", &"a".repeat(9000)] {
            assert!(Pattern::new(refused).is_none(), "{refused}");
        }
        for slow in [format!("/a{}", "*".repeat(240)), format!("(?:{}ab){{500}}", "ab|".repeat(240))] {
            assert!(Pattern::new(&slow).is_none(), "{slow}");
        }
        assert!(compile(r"(?i)^/1\w{18}").1 < 16 * 1024);
    }

    #[test]
    fn an_object_and_a_namespace_spend_only_their_own_budget() {
        let mut patterns = Patterns::default();
        let mut served = |namespace: &str| {
            let mut budget = patterns.budget(namespace);
            (0..2000).filter(|number| budget.compile(&format!("{number}[a-z]{{500}}")).is_ok()).count()
        };
        let first = served("hog");
        assert!((10..2000).contains(&first), "{first}");
        assert_eq!(served("hog"), first);
        assert_eq!((0..4).map(|_| served("hog")).min(), Some(0));
        assert_eq!(served("other"), first);
        assert_eq!(patterns.cache.lock().current.len(), first + 1, "what is beyond is not even compiled");
    }

    #[test]
    fn an_expression_is_compiled_once_and_kept_while_it_is_used() {
        let cache = Cache::default();
        let plan = |text: &str| Patterns::new(&cache).budget("ns").compile(text).unwrap().0;
        let first = plan("a+");
        assert!(Arc::ptr_eq(&first, &plan("a+")));
        plan("b+");
        plan("b+");
        assert_eq!(Arc::strong_count(&first), 1);
    }
}
