//! Named string formats and their validators.

use std::sync::LazyLock;

use api::names;
use base64::Engine;
use regex::Regex;

use super::{Timestamp, url};

/// A named format: its validator, and the pattern size that upstream uses for its cost.
#[derive(Debug)]
pub struct NamedFormat {
    pub name: &'static str,
    pub pattern_size: u64,
    /// Returns the validation errors for a string.
    pub faults: fn(&str) -> Vec<String>,
}

const fn named(name: &'static str, pattern_size: u64, faults: fn(&str) -> Vec<String>) -> NamedFormat {
    NamedFormat { name, pattern_size, faults }
}

static FORMATS: [NamedFormat; 13] = [
    named("dns1123Label", 30, |text| to_strings(names::dns_label_errors(text))),
    named("dns1123Subdomain", 60, |text| to_strings(names::dns_subdomain_errors(text))),
    named("dns1035Label", 30, |text| to_strings(names::dns_1035_label_errors(text))),
    named("qualifiedName", 60, names::qualified_name_errors),
    named("dns1123LabelPrefix", 30, |text| to_strings(names::dns_label_errors(&prefix(text)))),
    named("dns1123SubdomainPrefix", 60, |text| to_strings(names::dns_subdomain_errors(&prefix(text)))),
    named("dns1035LabelPrefix", 30, |text| to_strings(names::dns_1035_label_errors(&prefix(text)))),
    named("labelValue", 40, |text| to_strings(names::label_value_errors(text))),
    named("uri", 1103, |text| url::check(text).err().into_iter().collect()),
    named("uuid", 70, |text| error_unless(UUID.is_match(text), "does not match the UUID format")),
    named("byte", 84, |text| {
        let valid = !text.is_empty() && base64::engine::general_purpose::STANDARD.decode(text).is_ok();
        error_unless(valid, "invalid base64")
    }),
    named("date", 71, |text| error_unless(Timestamp::date(text).is_some(), "invalid date")),
    named("datetime", 71, |text| {
        error_unless(Timestamp::rfc3339(&text.to_uppercase()).is_some(), "invalid datetime")
    }),
];

/// Looks up a format by name.
pub fn find(name: &str) -> Option<&'static NamedFormat> {
    FORMATS.iter().find(|format| format.name == name)
}

fn error_unless(valid: bool, fault: &str) -> Vec<String> {
    if valid { Vec::new() } else { vec![fault.to_owned()] }
}

fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the patterns of this module are valid")
}

static UUID: LazyLock<Regex> =
    LazyLock::new(|| pattern("(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{12}$"));

fn to_strings(faults: Vec<&str>) -> Vec<String> {
    faults.into_iter().map(str::to_owned).collect()
}

/// Masks a trailing dash, which is valid in a prefix because a suffix will be appended.
fn prefix(text: &str) -> String {
    match text.strip_suffix('-') {
        Some(rest) if !rest.is_empty() => {
            let mut kept = rest.chars();
            kept.next_back();
            format!("{}a", kept.as_str())
        }
        _ => text.to_owned(),
    }
}
