//! Translates Go regular expressions into the syntax of the `regex` crate. Kubernetes uses Go's syntax for
//! user-supplied patterns. Both engines derive from RE2 and run in linear time, but they differ in character
//! classes such as `\d` and in escaping rules.

use std::collections::HashMap;

use regex::{Regex, RegexBuilder};

use crate::Invalid;

/// Maximum size of a compiled pattern, enough for a few hundred repetitions of a class that matches any
/// letter. The limit is lower than Go's because a CRD may contain thousands of patterns.
const BYTES_MAX: usize = 2 * 1024 * 1024;
/// Higher limit on the compiled size, which a few patterns per schema may use. For example,
/// `[\p{L}\p{N}]{1,256}`, found in cloud provider CRDs, takes 13 MB. Go compiles a Unicode class to one
/// instruction, whereas `regex` builds a byte-level automaton.
const LARGE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum number of distinct patterns per schema that may exceed the normal limit on compiled size.
const LARGE_PATTERNS_MAX: usize = 8;
/// Maximum length of a pattern. Parsing precedes the size check, and needs kilobytes for each Unicode class.
const TEXT_BYTES_MAX: usize = 64 * 1024;
/// Maximum compiled size for [`compile_small`].
const SMALL_BYTES_MAX: usize = 128 * 1024;
/// Maximum length of a pattern for [`compile_small`].
const SMALL_TEXT_BYTES_MAX: usize = 1024;
/// Go's maximum repetition count.
const REPETITIONS_MAX: u32 = 1_000;

/// Compiles a pattern with Go semantics. Common errors use Go's wording.
///
/// Displaying the returned [`Regex`] shows the pattern in Rust syntax. Callers that need the original Go
/// pattern must keep it.
pub fn compile(pattern: &str) -> Result<Regex, Invalid> {
    compile_within(pattern, BYTES_MAX).map_err(Invalid)
}

/// Like [`compile`], but accepts only patterns that compile quickly. Use it for patterns from tenants.
pub fn compile_small(pattern: &str) -> Result<Regex, Invalid> {
    if pattern.len() > SMALL_TEXT_BYTES_MAX {
        return Err(TOO_LARGE.into());
    }
    if may_fold_unicode(pattern) {
        return Err("error parsing regexp: a case-insensitive pattern must not use Unicode classes".into());
    }
    compile_within(pattern, SMALL_BYTES_MAX).map_err(Invalid)
}

/// Whether a case-insensitive class may extend beyond ASCII. Folding visits each of its code points, which
/// takes milliseconds although the result is small.
fn may_fold_unicode(pattern: &str) -> bool {
    let text = translate(pattern);
    // The `x` flag permits spaces, which could hide an `i` flag.
    let folds = text.split("(?").skip(1).any(|rest| {
        rest.chars().take_while(|c| c.is_ascii_alphabetic() || *c == '-').any(|c| matches!(c, 'i' | 'x'))
    });
    let is_wide = [r"\p", r"\P", r"\x", r"\u", r"\U", "[:^"].iter().any(|part| text.contains(part));
    let nests_negation =
        pattern.contains('[') && [r"\D", r"\S", r"\W"].iter().any(|part| pattern.contains(part));
    folds && (is_wide || nests_negation || !text.is_ascii())
}

/// A per-schema cache that compiles each distinct pattern once.
#[derive(Default)]
pub(crate) struct Patterns {
    compiled: HashMap<String, Regex>,
    large: usize,
}

impl Patterns {
    /// Like [`compile`], but lets a few patterns per schema exceed the normal limit on compiled size.
    pub(crate) fn compile(&mut self, pattern: &str) -> Result<Regex, String> {
        if let Some(compiled) = self.compiled.get(pattern) {
            return Ok(compiled.clone());
        }
        let mut compiled = compile_within(pattern, BYTES_MAX);
        if compiled.is_err() && self.large < LARGE_PATTERNS_MAX {
            self.large += 1;
            compiled = compile_within(pattern, LARGE_BYTES_MAX);
        }
        compiled.inspect(|compiled| _ = self.compiled.insert(pattern.to_owned(), compiled.clone()))
    }
}

fn compile_within(pattern: &str, bytes_max: usize) -> Result<Regex, String> {
    if pattern.len() > TEXT_BYTES_MAX {
        return Err(TOO_LARGE.into());
    }
    if let Some(fault) = repetition_fault(pattern) {
        return Err(format!("error parsing regexp: {fault}"));
    }
    let built = RegexBuilder::new(&translate(pattern)).size_limit(bytes_max).build();
    built.map_err(|error| {
        let reason = error.to_string();
        let reason = reason.lines().last().unwrap_or_default().trim_start_matches("error: ");
        let reason = GO_MESSAGES.iter().find(|(ours, _)| *ours == reason).map_or(reason, |(_, gos)| gos);
        format!("error parsing regexp: {reason}: `{pattern}`")
    })
}

const TOO_LARGE: &str = "error parsing regexp: expression too large";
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

fn translate(pattern: &str) -> String {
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
    after.strip_prefix(':').and_then(|name| name.find(":]")).map_or(0, |at| at + 3)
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
    if let Some((name, rest)) = braced(after) {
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
fn braced(after: &str) -> Option<(&str, &str)> {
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
                rest = braced(rest).map_or(escaped, |(_, rest)| rest);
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
        let (large, mut patterns) = (r"^[\p{L}\p{N}]{1,256}$", Patterns::default());
        assert!(compile(large).is_err());
        assert!(patterns.compile(large).unwrap().is_match("Ærø1"));
        patterns.large = LARGE_PATTERNS_MAX;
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
        assert_eq!(compile(&"(?:)".repeat(TEXT_BYTES_MAX)).unwrap_err().0, TOO_LARGE);
        for slow in [r"(?i)\p{Any}", r"(?\Q\Ei)[a\S]", r"(?si:[a-\x{ffff}])", "(?i)[a-💥]", r"\pL{9}"] {
            compile(slow).expect(slow);
            compile_small(slow).expect_err(slow);
        }
        for usual in [r"(?i)^.*[ah]100\b[^/]*$", r"(?i)rtx\S+", r"^\pL+$", "^.{1,64}$"] {
            compile_small(usual).expect(usual);
        }
    }
}
