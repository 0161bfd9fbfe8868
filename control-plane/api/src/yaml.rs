//! The bounded YAML parser.
//!
//! Every document is parsed under a budget for its depth, node count and alias expansion, and has the same
//! limits as a JSON request body. In particular, the keys that `serde_json` reserves are rejected, because a
//! `Value` expands them regardless of the format that it is deserialized from.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::Value;
pub use serde_saphyr::Options;
use serde_saphyr::{
    Error, NonFiniteFloatPolicy,
    granit_parser::{Event, Parser},
};

use crate::schema::{REPORTED_FIELDS_MAX, Tree};

/// Maximum text that aliases may add to a document. Exceeds the size of the largest API object.
const ALIASED_BYTES_MAX: usize = 4 << 20;

/// Parses a single document.
pub fn document(yaml: &[u8], options: Options) -> Result<Value, Error> {
    serde_saphyr::from_slice_with_options(yaml, bounded(options, yaml.len())).map(|Tree(value)| value)
}

/// Parses a stream of documents, skipping empty ones.
pub fn documents(yaml: &str, options: Options) -> Result<Vec<Value>, Error> {
    let documents = serde_saphyr::from_multiple_with_options(yaml, bounded(options, yaml.len()))?;
    Ok(documents.into_iter().map(|Tree(value)| value).collect())
}

/// Like [`from_slice_with_options`], for a string and with the default options.
pub fn from_str<'a, T: Deserialize<'a>>(yaml: &'a str) -> Result<T, Error> {
    from_slice_with_options(yaml.as_bytes(), Options::default())
}

/// Checks a document and then deserializes it. The text is parsed twice, because the target type decides
/// whether a scalar such as `no` is a string. Use [`document`] on a hot path.
pub fn from_slice_with_options<'a, T: Deserialize<'a>>(yaml: &'a [u8], options: Options) -> Result<T, Error> {
    let mut untyped = options.clone();
    // An unquoted password such as `1e999` is a valid string, although it is not a valid number.
    untyped.non_finite_float_policy = NonFiniteFloatPolicy::AsString;
    document(yaml, untyped)?;
    let mut typed = bounded(options, yaml.len());
    // Templates often quote every value, as in `insecure_skip_verify: "true"`.
    typed.coerce_quoted_scalars = true;
    serde_saphyr::from_slice_with_options(yaml, typed)
}

/// Returns the repeated keys of a document that [`document`] has accepted, each with its line number.
#[doc(hidden)]
pub fn duplicate_keys(yaml: &[u8]) -> Vec<(String, usize)> {
    let text = String::from_utf8_lossy(yaml);
    // Each open mapping has its keys and whether a key comes next. A sequence has `None`.
    let mut open: Vec<Option<(BTreeSet<String>, bool)>> = Vec::new();
    let mut found = Vec::new();
    for (event, span) in Parser::new_from_str(&text).map_while(Result::ok) {
        let starts_node = matches!(
            event,
            Event::Scalar { .. }
                | Event::Alias { .. }
                | Event::MappingStart { .. }
                | Event::SequenceStart { .. }
        );
        if starts_node && let Some(Some((keys, is_key))) = open.last_mut() {
            if *is_key
                && let Event::Scalar { value, .. } = &event
                && !keys.insert(value.to_string())
                && found.len() < REPORTED_FIELDS_MAX
            {
                found.push((value.to_string(), span.start.line()));
            }
            *is_key = !*is_key;
        }
        match event {
            Event::MappingStart { .. } => open.push(Some((BTreeSet::new(), true))),
            Event::SequenceStart { .. } => open.push(None),
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => _ = open.pop(),
            _ => {}
        }
    }
    found
}

/// Adjusts the default budget, which lets a few hundred bytes of aliases expand to 64 MiB. Its limits of 64
/// levels, which protects the stack, and of a million events remain.
fn bounded(mut options: Options, input_bytes: usize) -> Options {
    let budget = options.budget.get_or_insert_default();
    budget.max_total_scalar_bytes = 2 * input_bytes + ALIASED_BYTES_MAX;
    // This heuristic rejects a document that uses one anchor a hundred times, however small the expansion.
    budget.enforce_alias_anchor_ratio = false;
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether each entry point accepts `yaml`.
    fn accepted(yaml: &str) -> [bool; 3] {
        [
            document(yaml.as_bytes(), Options::default()).is_ok(),
            documents(yaml, Options::default()).is_ok(),
            from_str::<Value>(yaml).is_ok(),
        ]
    }

    #[test]
    fn reserved_keys_are_rejected_in_every_spelling() {
        for yaml in [
            "$serde_json::private::RawValue: '1'",
            r#"a: {"\x24serde_json::private::RawValue": "1"}"#,
            "a: &key $serde_json::private::RawValue\nb: {*key : '1'}",
        ] {
            assert_eq!(accepted(yaml), [false; 3], "{yaml}");
            assert_eq!(accepted(&yaml.replace("Raw", "")), [true; 3], "{yaml}");
        }
    }

    #[test]
    fn alias_expansion_is_bounded() {
        let aliases = |count| format!("- &a {}\n{}", "x".repeat(100_000), "- *a\n".repeat(count));
        assert_eq!(accepted(&aliases(30)), [true; 3]);
        assert_eq!(accepted(&aliases(90)), [false; 3]);
    }

    #[test]
    fn an_anchor_may_have_many_aliases() {
        assert_eq!(accepted(&format!("- &a {{app: web}}\n{}", "- *a\n".repeat(500))), [true; 3]);
    }

    #[test]
    fn depth_is_bounded_even_through_aliases() {
        let nested = |inner: &str| "[".repeat(40) + inner + &"]".repeat(40);
        assert_eq!(accepted(&nested("1")), [true; 3]);
        assert_eq!(accepted(&nested(&nested("1"))), [false; 3]);
        assert_eq!(accepted(&format!("a: &a {}\nb: {}", nested("1"), nested("*a"))), [false; 3]);
    }

    #[test]
    fn the_target_type_decides_what_a_scalar_is() {
        let words = ["no", "007", "1e999", ".nan", "123456789012345678901234567890"];
        assert_eq!(from_str::<Vec<String>>(&format!("[{}]", words.join(", "))).unwrap(), words);
        assert_eq!(from_str::<(u16, bool)>(r#"["80", "true"]"#).unwrap(), (80, true));
        for empty in ["", "# comment\n"] {
            assert_eq!(from_str::<Option<Vec<String>>>(empty).unwrap(), None);
        }
    }

    #[test]
    fn every_duplicate_key_is_found() {
        let yaml = b"a: a\nb:\n- {a: 1, c: [c, c], c: 2}\n- a: 1\na: b\n";
        assert_eq!(duplicate_keys(yaml), [("c".to_owned(), 3), ("a".to_owned(), 5)]);
    }
}
