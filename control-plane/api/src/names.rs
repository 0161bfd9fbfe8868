//! Validation of DNS names, label keys and label values, with the messages of k8s.io/apimachinery
//! `pkg/util/validation`. The `is_` functions do not allocate. The `_errors` functions return an empty list
//! for a valid name.
//!
//! ```
//! use kontiki_api::names::{dns_label_errors, is_dns_subdomain};
//!
//! assert!(is_dns_subdomain("example.com"));
//! assert_eq!(dns_label_errors("example.com"), ["must not contain dots"]);
//! ```

/// Maximum length of a DNS label, a label value, and the name part of a label key.
pub const LABEL_BYTES_MAX: usize = 63;
/// Maximum length of a DNS subdomain.
const SUBDOMAIN_BYTES_MAX: usize = 253;

const LABEL_TOO_LONG: &str = "must be no more than 63 characters";
const SUBDOMAIN: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
const LABEL: &str = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is '[a-z0-9]([-a-z0-9]*[a-z0-9])?')";
const LABEL_1035: &str = "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an alphabetic character, and end with an alphanumeric character (e.g. 'my-name',  or 'abc-123', regex used for validation is '[a-z]([-a-z0-9]*[a-z0-9])?')";
const QUALIFIED: &str = "name part must consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')";
const LABEL_VALUE: &str = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex used for validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')";

/// Whether `text` is a lower-case RFC 1123 label of at most 63 characters.
pub fn is_dns_label(text: &str) -> bool {
    text.len() <= LABEL_BYTES_MAX && has_label_syntax(text)
}

/// Whether `text` is a lower-case RFC 1123 subdomain of at most 253 characters.
pub fn is_dns_subdomain(text: &str) -> bool {
    text.len() <= SUBDOMAIN_BYTES_MAX && has_subdomain_syntax(text)
}

/// Whether `text` is a valid label key: an optional DNS subdomain and slash, followed by a name of at most 63
/// characters.
pub fn is_qualified_name(text: &str) -> bool {
    let (prefix, name) = text.split_once('/').map_or((None, text), |(prefix, name)| (Some(prefix), name));
    prefix.is_none_or(is_dns_subdomain) && !name.is_empty() && is_label_value(name)
}

/// Whether `text` is a valid label value: either empty, or at most 63 characters from `[-A-Za-z0-9_.]` that
/// start and end with an alphanumeric character.
pub fn is_label_value(text: &str) -> bool {
    text.len() <= LABEL_BYTES_MAX && has_value_syntax(text)
}

/// Validates an RFC 1123 label and returns the error messages.
pub fn dns_label_errors(text: &str) -> Vec<&'static str> {
    let syntax = (!has_label_syntax(text))
        .then(|| if has_subdomain_syntax(text) { "must not contain dots" } else { LABEL });
    (text.len() > LABEL_BYTES_MAX).then_some(LABEL_TOO_LONG).into_iter().chain(syntax).collect()
}

/// Validates an RFC 1035 label, which must also start with a letter, and returns the error messages.
pub fn dns_1035_label_errors(text: &str) -> Vec<&'static str> {
    let is_valid = text.starts_with(|first: char| first.is_ascii_lowercase()) && has_label_syntax(text);
    errors([(text.len() > LABEL_BYTES_MAX, LABEL_TOO_LONG), (!is_valid, LABEL_1035)])
}

/// Validates an RFC 1123 subdomain and returns the error messages.
pub fn dns_subdomain_errors(text: &str) -> Vec<&'static str> {
    subdomain_errors(text, "must be no more than 253 characters")
}

/// Validates a label value and returns the error messages.
pub fn label_value_errors(text: &str) -> Vec<&'static str> {
    errors([
        (text.len() > LABEL_BYTES_MAX, "must be no more than 63 bytes"),
        (!has_value_syntax(text), LABEL_VALUE),
    ])
}

/// Validates a label key and returns the error messages.
pub fn qualified_name_errors(text: &str) -> Vec<String> {
    let (mut all, name) = match text.split_once('/') {
        None => (Vec::new(), text),
        Some((_, name)) if name.contains('/') => {
            let syntax = QUALIFIED.trim_start_matches("name part ");
            return vec![format!(
                "a valid label key {syntax} with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')"
            )];
        }
        Some(("", name)) => (vec!["prefix part must be non-empty".to_owned()], name),
        Some((prefix, name)) => {
            // Upstream's error message says "bytes" here, but "characters" for other DNS names.
            let of_prefix = subdomain_errors(prefix, "must be no more than 253 bytes");
            (of_prefix.iter().map(|fault| format!("prefix part {fault}")).collect(), name)
        }
    };
    if name.is_empty() {
        all.push("name part must be non-empty".to_owned());
    } else if name.len() > LABEL_BYTES_MAX {
        all.push("name part must be no more than 63 bytes".to_owned());
    }
    if name.is_empty() || !has_value_syntax(name) {
        all.push(QUALIFIED.to_owned());
    }
    all
}

/// Whether `text` is an RFC 1123 label, ignoring the length limit. Each part of a subdomain has this syntax.
pub fn has_label_syntax(text: &str) -> bool {
    let is_edge = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = text.as_bytes();
    bytes.first().is_some_and(is_edge)
        && bytes.last().is_some_and(is_edge)
        && bytes.iter().all(|byte| is_edge(byte) || *byte == b'-')
}

fn has_subdomain_syntax(text: &str) -> bool {
    text.split('.').all(has_label_syntax)
}

fn has_value_syntax(text: &str) -> bool {
    let bytes = text.as_bytes();
    bytes.first().is_none_or(u8::is_ascii_alphanumeric)
        && bytes.last().is_none_or(u8::is_ascii_alphanumeric)
        && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.'))
}

fn subdomain_errors(text: &str, too_long: &'static str) -> Vec<&'static str> {
    errors([(text.len() > SUBDOMAIN_BYTES_MAX, too_long), (!has_subdomain_syntax(text), SUBDOMAIN)])
}

fn errors(checks: [(bool, &'static str); 2]) -> Vec<&'static str> {
    checks.into_iter().filter(|(has_failed, _)| *has_failed).map(|(_, fault)| fault).collect()
}

/// Normalizes a sysctl name to dot notation. If the first separator is a slash, slashes and dots are swapped.
pub fn sysctl_name(name: &str) -> String {
    if name.find(['.', '/']).is_some_and(|at| name[at..].starts_with('/')) {
        let swap = |c| match c {
            '/' => '.',
            '.' => '/',
            other => other,
        };
        return name.chars().map(swap).collect();
    }
    name.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_valid_exactly_when_it_has_no_errors() {
        let (long, longer) = ("a".repeat(64), "a".repeat(254));
        // Columns: valid as DNS label, RFC 1035 label, subdomain, label value, label key.
        for (text, expected) in [
            ("a-1", [true, true, true, true, true]),
            ("1-a", [true, false, true, true, true]),
            ("a.b", [false, false, true, true, true]),
            ("A_b", [false, false, false, true, true]),
            ("a.b/C", [false, false, false, false, true]),
            ("", [false, false, false, true, false]),
            (long.as_str(), [false, false, true, false, false]),
            (longer.as_str(), [false; 5]),
            ("a-", [false; 5]),
            ("a/b/c", [false; 5]),
            ("/a", [false; 5]),
            ("a/", [false; 5]),
        ] {
            let [label, _, subdomain, value, key] = expected;
            let valid =
                [is_dns_label(text), is_dns_subdomain(text), is_label_value(text), is_qualified_name(text)];
            assert_eq!(valid, [label, subdomain, value, key], "{text}");
            let faultless = [
                dns_label_errors(text).is_empty(),
                dns_1035_label_errors(text).is_empty(),
                dns_subdomain_errors(text).is_empty(),
                label_value_errors(text).is_empty(),
                qualified_name_errors(text).is_empty(),
            ];
            assert_eq!(faultless, expected, "{text}");
        }
    }

    #[test]
    fn the_prefix_of_a_key_is_measured_in_bytes() {
        let long = "a".repeat(254);
        assert_eq!(dns_subdomain_errors(&long), ["must be no more than 253 characters"]);
        assert_eq!(
            qualified_name_errors(&format!("{long}/a")),
            ["prefix part must be no more than 253 bytes"]
        );
    }
}
