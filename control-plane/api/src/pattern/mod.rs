//! Translates Go regular expressions into the syntax of the `regex` crate. Kubernetes uses Go's syntax for
//! user-supplied patterns. Both engines derive from RE2 and run in linear time, but they differ in character
//! classes such as `\d` and in escaping rules.

mod budget;

use std::collections::HashMap;

pub use regex_automata::meta::Regex;

use self::budget::TOO_LARGE;
pub use self::budget::{Budget, unrolled_cost};
use crate::Invalid;

/// Maximum compiled size of a pattern in a schema. For example, `[\p{L}\p{N}]{1,256}`, found in cloud
/// provider CRDs, takes 13 MB. Go compiles a Unicode class to one instruction, whereas `regex` builds a
/// byte-level automaton.
const SCHEMA_BYTES_MAX: usize = 32 << 20;
/// Maximum cost of all patterns in a schema, enough for eight of the largest.
const SCHEMA_COST_MAX: usize = 8 * SCHEMA_BYTES_MAX;
/// Maximum length of a pattern, which bounds the cost of translating it.
const TEXT_BYTES_MAX: usize = 64 * 1024;
/// How far to search for the end of a POSIX class name. The longest is `^xdigit`.
const CLASS_NAME_BYTES_MAX: usize = 32;
/// Go's maximum repetition count.
const REPETITIONS_MAX: u32 = 1_000;

/// Compiles a pattern with Go semantics and charges its cost to `budget`. Common errors use Go's wording.
pub fn compile(pattern: &str, budget: &mut Budget) -> Result<Regex, Invalid> {
    compile_with(pattern, budget, false)
}

/// Like [`compile`]. See [`Budget::build`] for `prefilter`.
pub(crate) fn compile_with(pattern: &str, budget: &mut Budget, prefilter: bool) -> Result<Regex, Invalid> {
    let invalid = |why: &str| Invalid(format!("error parsing regexp: {why}"));
    if pattern.len() > TEXT_BYTES_MAX {
        return Err(invalid(TOO_LARGE));
    }
    // Translation searches ahead for closing braces, which takes quadratic time.
    budget.spend(pattern.len() * (1 + pattern.len() / 512));
    if let Some(fault) = repetition_fault(pattern) {
        return Err(invalid(&fault));
    }
    budget.build(&translate(pattern), prefilter).map_err(|Invalid(why)| {
        let why = GO_MESSAGES.iter().find(|(ours, _)| *ours == why).map_or(why.as_str(), |(_, gos)| gos);
        invalid(&format!("{why}: `{pattern}`"))
    })
}

/// A per-schema cache that compiles each distinct pattern once.
pub(crate) struct Patterns {
    compiled: HashMap<String, Regex>,
    budget: Budget,
}

impl Patterns {
    pub(crate) fn new(is_stored: bool) -> Self {
        let budget = Budget::new(SCHEMA_BYTES_MAX, SCHEMA_COST_MAX);
        Self { compiled: HashMap::new(), budget: if is_stored { budget.for_stored() } else { budget } }
    }

    pub(crate) fn compile(&mut self, pattern: &str) -> Result<Regex, Invalid> {
        if let Some(compiled) = self.compiled.get(pattern) {
            return Ok(compiled.clone());
        }
        compile(pattern, &mut self.budget)
            .inspect(|compiled| _ = self.compiled.insert(pattern.to_owned(), compiled.clone()))
    }
}

/// Maps `regex` error messages to Go's. Both of these errors quote the whole pattern.
const GO_MESSAGES: [(&str, &str); 2] =
    [("unclosed group", "missing closing )"), ("unopened group", "unexpected )")];
/// ASCII expansions of Perl character classes, as
/// `(letter, expansion outside brackets, expansion inside brackets)`. Expansions inside brackets end with a
/// range, so that a following dash is parsed as a literal.
const CLASSES: [(char, &str, &str); 6] = [
    ('d', "[0-9]", "0-9"),
    ('D', "[^0-9]", "[^0-9]"),
    ('w', "[0-9A-Za-z_]", "0-9_A-Za-z"),
    ('W', "[^0-9A-Za-z_]", "[^0-9A-Za-z_]"),
    ('s', r"[\t\n\f\r ]", r"\t\n \f-\r"),
    ('S', r"[^\t\n\f\r ]", r"[^\t\n\f\r ]"),
];

/// Rewrites a Go pattern in the syntax of the `regex` crate. Use [`compile`] for untrusted patterns.
pub fn translate(pattern: &str) -> String {
    let mut translated = String::with_capacity(pattern.len() + 16);
    let mut rest = pattern;
    let mut in_class = false;
    while let Some(c) = rest.chars().next() {
        let after = &rest[c.len_utf8()..];
        rest = after;
        match c {
            '\\' => rest = escape(after, in_class, &mut translated),
            '[' if in_class => {
                let length = named_class(after);
                translated.push_str(if length > 0 { "[" } else { r"\[" });
                translated.push_str(&after[..length]);
                rest = &after[length..];
            }
            '[' => {
                in_class = true;
                translated.push('[');
                if let Some(negated) = rest.strip_prefix('^') {
                    translated.push('^');
                    rest = negated;
                }
                // A leading `]` is literal.
                if let Some(literal) = rest.strip_prefix(']') {
                    translated.push_str(r"\]");
                    rest = literal;
                }
            }
            ']' if in_class => {
                in_class = false;
                translated.push(']');
            }
            // Escape `&&`, `--` and `~~`, which are character class operators in Rust's regex syntax.
            '&' | '~' if in_class => translated.extend(['\\', c]),
            '-' if in_class && after.starts_with('-') => translated.push_str(r"\-"),
            '{' if !in_class && !is_repetition(after) => translated.push_str(r"\{"),
            _ => translated.push(c),
        }
    }
    translated
}

/// Returns the length of a POSIX class tail such as `:alpha:]` after a nested `[`, or 0 if that bracket is
/// literal.
fn named_class(after: &str) -> usize {
    let end =
        |name: &str| name.as_bytes().windows(2).take(CLASS_NAME_BYTES_MAX).position(|pair| pair == b":]");
    after.strip_prefix(':').and_then(end).map_or(0, |at| at + 3)
}

/// Translates one escape sequence and returns the remaining input.
fn escape<'p>(after: &'p str, in_class: bool, translated: &mut String) -> &'p str {
    let Some(c) = after.chars().next() else {
        translated.push('\\');
        return after;
    };
    let rest = &after[c.len_utf8()..];
    if let Some((_, outside, inside)) = CLASSES.iter().find(|(class, ..)| *class == c) {
        translated.push_str(if in_class { inside } else { outside });
        return rest;
    }
    if let Some((name, rest)) = parse_braced_escape(after) {
        // Go also accepts `\p{^Greek}` as a negation.
        let (c, name) = match (c, name.strip_prefix('^')) {
            ('p', Some(name)) => ('P', name),
            ('P', Some(name)) => ('p', name),
            _ => (c, name),
        };
        translated.push_str(&format!(r"\{c}{{{name}}}"));
        return rest;
    }
    match c {
        'b' | 'B' if !in_class => translated.push_str(if c == 'b' { r"(?-u:\b)" } else { r"(?-u:\B)" }),
        // Up to three octal digits. A single nonzero digit would be a backreference.
        '0'..='7' => {
            let digits = after.bytes().take(3).take_while(|byte| matches!(byte, b'0'..=b'7')).count();
            let code = u32::from_str_radix(&after[..digits], 8).unwrap_or_default();
            if digits == 1 && c != '0' {
                translated.extend(['\\', c]);
            } else {
                translated.push_str(&format!(r"\x{{{code:x}}}"));
            }
            return &after[digits..];
        }
        // Everything up to `\E` is literal.
        'Q' if !in_class => {
            let (quoted, rest) = rest.split_once(r"\E").unwrap_or((rest, ""));
            translated.push_str(&regex::escape(quoted));
            return rest;
        }
        '<' | '>' => translated.push(c),
        _ => translated.extend(['\\', c]),
    }
    rest
}

/// Parses `p{Greek}`, `P{L}` or `x{1F600}` after a backslash. Returns the text in braces and the remaining
/// input.
fn parse_braced_escape(after: &str) -> Option<(&str, &str)> {
    after.strip_prefix(['p', 'P', 'x'])?.strip_prefix('{')?.split_once('}')
}

/// Detects syntax that only Go rejects, such as `a**`, `a{1001}`, `(?x)` and `(?R)`.
fn repetition_fault(pattern: &str) -> Option<String> {
    let (mut rest, mut in_class) = (pattern, false);
    // Start of the previous token, if it was a repetition operator.
    let mut before = None;
    while let Some(c) = rest.chars().next() {
        let start = pattern.len() - rest.len();
        rest = &rest[c.len_utf8()..];
        let length = match c {
            _ if in_class => 0,
            '*' | '+' | '?' => 1,
            '{' if is_repetition(rest) => rest.find('}').map_or(0, |at| at + 2),
            _ => 0,
        };
        if length > 0 {
            let operator = &pattern[start..start + length];
            let counts = operator.trim_matches(['{', '}']).split(',');
            if length > 1
                && counts
                    .filter(|n| !n.is_empty())
                    .any(|n| !n.parse::<u32>().is_ok_and(|n| n <= REPETITIONS_MAX))
            {
                return Some(format!("invalid repeat count: `{operator}`"));
            }
            if let Some(before) = before {
                let both = &pattern[before..start + length];
                return Some(format!("invalid nested repetition operator: `{both}`"));
            }
            rest = &rest[length - 1..];
            rest = rest.strip_prefix('?').unwrap_or(rest);
        }
        before = (length > 0).then_some(start);
        match c {
            '\\' if !in_class && rest.starts_with('Q') => {
                rest = rest.split_once(r"\E").map_or("", |(_, rest)| rest)
            }
            '\\' => {
                let escaped = rest.chars().next().map_or("", |next| &rest[next.len_utf8()..]);
                rest = parse_braced_escape(rest).map_or(escaped, |(_, rest)| rest);
            }
            '(' if !in_class => {
                if let Some(group) = rest.strip_prefix('?') {
                    let flags = group.split([':', ')', '<']).next().unwrap_or_default();
                    if flags.contains(['x', 'u', 'R']) {
                        let end = start + 2 + flags.len() + 1;
                        let fragment = pattern.get(start..end).unwrap_or(pattern);
                        return Some(format!("invalid or unsupported Perl syntax: `{fragment}`"));
                    }
                    // The `?` in `(?:` is not a repetition operator.
                    rest = group;
                }
            }
            '[' if !in_class => {
                in_class = true;
                rest = rest.strip_prefix('^').unwrap_or(rest);
                rest = rest.strip_prefix(']').unwrap_or(rest);
            }
            '[' => rest = &rest[named_class(rest)..],
            ']' => in_class = false,
            _ => {}
        }
    }
    None
}

/// Whether the text after a `{` completes a repetition such as `{2}`, `{2,}` or `{2,3}`.
fn is_repetition(after: &str) -> bool {
    let Some((counts, _)) = after.split_once('}') else { return false };
    let (from, to) = counts.split_once(',').unwrap_or((counts, ""));
    !from.is_empty() && from.bytes().chain(to.bytes()).all(|b| b.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compile(pattern: &str) -> Result<Regex, Invalid> {
        super::compile(pattern, &mut Budget::new(2 << 20, usize::MAX))
    }

    #[test]
    fn patterns_follow_go_semantics() {
        let cases = [
            (r"^\d+$", "12", true),
            (r"^\d+$", "١٢", false),
            (r"^\w$", "é", false),
            (r"^[\w.-]+$", "a_b.c-d", true),
            (r"^[\w-.]+$", "a_b.c-d", true),
            (r"^[\s-a]+$", "A", false),
            (r"^[[:alpha:]*+]+$", "a*+", true),
            (r"^[[]a]$", "[a]", true),
            (r"^[]a]+$", "]a", true),
            (r"^[^\D]+$", "12", true),
            (r"a{b}", "a{b}", true),
            (r"^a{2}$", "aa", true),
            (r"\bfoo\b", "a foo b", true),
            (r"^\Qa.b\E$", "a.b", true),
            (r"^[[:alpha:]]+$", "ab", true),
            (r"^[a&&b]+$", "&", true),
            (r"^\/\-$", "/-", true),
            (r"^(?:a+?b{2}?)*[*+?]+$", "abb*+", true),
            (r"^a\z", "a", true),
            (r"^a\z", "a\n", false),
            (r"(?i)^ab$", "AB", true),
            (r"(?s)^a.b$", "a\nb", true),
            (r"^\101\x42\x{43}\0?$", "ABC", true),
            (r"a\Bb", "ab", true),
            (r"^\p{L}+\pN$", "Ærø1", true),
            (r"^[\p{L}\p{Z}\p{N}_.:/=+\-@]*$", "größe = 1", true),
            (r"^\p{^Greek}\P{^Greek}$", "aα", true),
            (r"^\x{4e}\x{2003}+$", "N\u{2003}", true),
            (r"^\Q**\E$", "**", true),
            (r"^(?P<n>a)|(?<m>b)$", "b", true),
        ];
        for (pattern, text, expected) in cases {
            assert_eq!(compile(pattern).unwrap().is_match(text), expected, "{pattern} {text}");
        }
    }

    #[test]
    fn a_schema_may_have_a_few_large_patterns() {
        let (large, mut patterns) = (r"^[\p{L}\p{N}]{1,256}$", Patterns::new(false));
        assert!(compile(large).is_err());
        assert!(patterns.compile(large).unwrap().is_match("Ærø1"));
        assert!(patterns.budget.spent() < SCHEMA_COST_MAX / 8);
        let slow = r"(?i)\p{Any}".repeat(300);
        for _ in 0..2 {
            patterns.compile(&slow).unwrap_err();
        }
        assert!(patterns.compile(large).is_ok(), "it is compiled already");
        assert!(patterns.compile(r"\p{L}{1,255}").is_err());
    }

    #[test]
    fn wrong_and_huge_patterns_are_refused() {
        for pattern in [r"\1", r"\Z", "(?=a)", "(?x)a", "((((a{1000}){1000}){1000}){1000})"] {
            assert!(compile(pattern).is_err(), "{pattern}");
        }
        for (pattern, why) in [
            ("(", "missing closing ): `(`"),
            ("a)", "unexpected ): `a)`"),
            ("a**", "invalid nested repetition operator: `**`"),
            ("a+?+", "invalid nested repetition operator: `+?+`"),
            ("a{2}*", "invalid nested repetition operator: `{2}*`"),
            ("a{1001}", "invalid repeat count: `{1001}`"),
        ] {
            assert_eq!(compile(pattern).unwrap_err().0, format!("error parsing regexp: {why}"));
        }
    }

    #[test]
    fn patterns_that_compile_slowly_are_rejected() {
        let compile_small = |pattern| super::compile(pattern, &mut Budget::new(128 << 10, usize::MAX));
        assert!(compile(&"(?:)".repeat(TEXT_BYTES_MAX)).unwrap_err().0.ends_with(TOO_LARGE));
        compile(r"(?i)^[\p{L}\p{Z}\p{N}_.:/=+\-@]*$").unwrap();
        for slow in [r"(?i)\p{Any}", r"(?\Q\Ei)[a\S]", r"(?si:[a-\x{fffff}])", "(?i)[a-\u{fffff}]", r"\pL{9}"]
        {
            compile(slow).expect(slow);
            compile_small(slow).expect_err(slow);
        }
        for usual in [r"(?i)^.*[ah]100\b[^/]*$", r"(?i)rtx\S+", r"^\pL+$", "^.{1,64}$"] {
            compile_small(usual).expect(usual);
        }
    }
}
