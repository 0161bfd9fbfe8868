//! The string formats that Kubernetes validates (k8s.io/kube-openapi pkg/validation/strfmt). Unknown formats
//! are ignored.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::LazyLock,
};

use base64::Engine as _;
use regex::Regex;

use crate::names;

macro_rules! patterns {
    ($($name:ident $text:expr;)*) => {
        $(static $name: LazyLock<Regex> =
            LazyLock::new(|| Regex::new($text).expect("the pattern is a constant, and a test uses it"));)*
    };
}

patterns! {
    HEX_COLOR "^#?([0-9a-fA-F]{3}|[0-9a-fA-F]{6})$";
    HOSTNAME r"^([a-zA-Z0-9\p{S}\p{L}]((-?[a-zA-Z0-9\p{S}\p{L}]{0,62})?)|([a-zA-Z0-9\p{S}\p{L}](([a-zA-Z0-9\-\p{S}\p{L}]{0,61}[a-zA-Z0-9\p{S}\p{L}])?)(\.)){1,}([a-zA-Z\p{L}]){2,63})$";
    MAC "^(?i)(([0-9a-f]{2}[:-]){5}([0-9a-f]{2}[:-][0-9a-f]{2}[:-])?[0-9a-f]{2}|([0-9a-f]{4}[.]){2}[0-9a-f]{4})$";
    RGB_COLOR r"^rgb\(\s*(\d{1,3})\s*,\s*(\d{1,3})\s*,\s*(\d{1,3})\s*\)$";
    SSN r"^\d{3}[- ]?\d{2}[- ]?\d{4}$";
    TIME "^([0-9]{2}):([0-9]{2}):([0-9]{2})(.[0-9]+)?(z|([+-][0-9]{2}:[0-9]{2}))$";
}

/// Checks a string against a format.
type Test = fn(&str) -> bool;

/// Format validators by name. Names omit dashes, which upstream ignores when comparing them.
static FORMATS: &[(&str, Test)] = &[
    ("bsonobjectid", |text| text.len() == 24 && text.bytes().all(|byte| byte.is_ascii_hexdigit())),
    ("byte", |text| base64::engine::general_purpose::STANDARD.decode(text).is_ok()),
    ("cidr", is_cidr),
    ("creditcard", |text| (13..=16).contains(&text.bytes().filter(u8::is_ascii_digit).count())),
    ("date", |text| text.parse::<jiff::civil::Date>().is_ok() && text.len() == 10),
    ("datetime", is_date_time),
    ("duration", |text| go_duration::parse_openapi(text).is_some()),
    ("email", is_email),
    ("hexcolor", |text| HEX_COLOR.is_match(text)),
    ("hostname", |text| text.len() <= 255 && HOSTNAME.is_match(text)),
    ("ipv4", |text| text.parse::<Ipv4Addr>().is_ok()),
    ("ipv6", |text| text.parse::<Ipv6Addr>().is_ok()),
    ("isbn", |text| is_isbn(text, 10) || is_isbn(text, 13)),
    ("isbn10", |text| is_isbn(text, 10)),
    ("isbn13", |text| is_isbn(text, 13)),
    ("k8slongname", names::is_dns_subdomain),
    ("k8sshortname", names::is_dns_label),
    ("mac", |text| MAC.is_match(text)),
    ("password", |_| true),
    ("rgbcolor", is_rgb),
    ("ssn", |text| SSN.is_match(text)),
    ("uri", is_uri),
    ("uuid", |text| is_uuid(text, None)),
    ("uuid3", |text| is_uuid(text, Some('3'))),
    ("uuid4", |text| is_uuid(text, Some('4'))),
    ("uuid5", |text| is_uuid(text, Some('5'))),
];

fn find(format: &str) -> Option<fn(&str) -> bool> {
    let plain = format.replace('-', "");
    FORMATS.iter().find(|(name, _)| *name == plain).map(|(_, holds)| *holds)
}

/// Whether `format` is a supported string format.
pub fn is_known(format: &str) -> bool {
    find(format).is_some()
}

/// Whether `text` conforms to `format`. An unknown format accepts any string.
pub(super) fn matches(format: &str, text: &str) -> bool {
    find(format).is_none_or(|holds| holds(text))
}

fn is_cidr(text: &str) -> bool {
    let Some((address, length)) = text.split_once('/') else { return false };
    let bits = match address.parse::<IpAddr>() {
        Ok(IpAddr::V4(_)) => 32,
        Ok(IpAddr::V6(_)) => 128,
        Err(_) => return false,
    };
    !length.starts_with(['+', '-']) && length.parse::<u8>().is_ok_and(|length| length <= bits)
}

fn is_date_time(text: &str) -> bool {
    let text = text.to_lowercase();
    let Some((date, time)) = text.split_once('t') else { return false };
    let below = |part: Option<regex::Match<'_>>, max: &str| part.is_some_and(|part| part.as_str() <= max);
    date.parse::<jiff::civil::Date>().is_ok()
        && TIME.captures(time).is_some_and(|found| {
            below(found.get(1), "23") && below(found.get(2), "59") && below(found.get(3), "59")
        })
}

fn is_email(text: &str) -> bool {
    let address = text.rsplit_once('<').map_or(text, |(_, rest)| rest.trim_end_matches('>'));
    let parts = address.rsplit_once('@');
    parts.is_some_and(|(name, host)| !name.is_empty() && !host.is_empty() && !address.contains(' '))
}

fn is_isbn(text: &str, length: usize) -> bool {
    let digits: Vec<u32> = text
        .chars()
        .filter(|letter| !matches!(letter, '-' | ' '))
        .filter_map(|letter| if matches!(letter, 'X' | 'x') { Some(10) } else { letter.to_digit(10) })
        .collect();
    let weighted = |weight: fn(usize) -> u32| -> u32 {
        digits.iter().enumerate().map(|(at, digit)| weight(at) * digit).sum()
    };
    digits.len() == length
        && match length {
            10 => weighted(|at| 10 - u32::try_from(at).unwrap_or(0)) % 11 == 0,
            _ => weighted(|at| if at % 2 == 0 { 1 } else { 3 }) % 10 == 0,
        }
}

fn is_rgb(text: &str) -> bool {
    RGB_COLOR.captures(text).is_some_and(|found| (1..=3).all(|at| found[at].parse::<u8>().is_ok()))
}

/// Accepts an absolute URI or an absolute path, as in an HTTP request line.
fn is_uri(text: &str) -> bool {
    let scheme = text.split_once(':').is_some_and(|(scheme, _)| {
        scheme.starts_with(|letter: char| letter.is_ascii_alphabetic())
            && scheme
                .chars()
                .all(|letter| letter.is_ascii_alphanumeric() || matches!(letter, '+' | '-' | '.'))
    });
    (scheme || text.starts_with('/')) && !text.chars().any(|letter| letter.is_control() || letter == ' ')
}

fn is_uuid(text: &str, version: Option<char>) -> bool {
    let digits: Vec<char> = text.chars().filter(|letter| *letter != '-').collect();
    let dashes = text.char_indices().filter(|(_, letter)| *letter == '-').count();
    let is_variant = |at: char| matches!(at.to_ascii_lowercase(), '8' | '9' | 'a' | 'b');
    digits.len() == 32
        && dashes <= 4
        && digits.iter().all(char::is_ascii_hexdigit)
        && version.is_none_or(|version| digits[12] == version && (version == '3' || is_variant(digits[16])))
}
