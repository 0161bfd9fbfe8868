//! The string formats that Kubernetes validates (k8s.io/kube-openapi pkg/validation/strfmt). Unknown formats
//! are ignored.

use std::{
    net::{IpAddr, Ipv6Addr},
    sync::LazyLock,
};

use regex::Regex;

use crate::names;

macro_rules! patterns {
    ($($name:ident $text:expr;)*) => {
        $(static $name: LazyLock<Regex> =
            LazyLock::new(|| Regex::new($text).expect("the pattern is a constant, and a test uses it"));)*
    };
}

patterns! {
    BASE64 "^([A-Za-z0-9+/]{4})*[A-Za-z0-9+/]{2}([A-Za-z0-9+/]{2}|[A-Za-z0-9+/]=|==)$";
    CARD "^(4[0-9]{12}|(4[0-9]|5[1-5]|35|65)[0-9]{14}|6011[0-9]{12}|3[47][0-9]{13}|(30[0-5]|3[68][0-9]|1800|2131)[0-9]{11})$";
    DATE "^[0-9]{4}-[0-9]{2}-[0-9]{2}$";
    ATOM r#"^[^\x00-\x20\x7f()<>\[\]:;@\\,"]+$"#;
    HEX_COLOR "^#?([0-9a-fA-F]{3}|[0-9a-fA-F]{6})$";
    HOSTNAME r"^([a-zA-Z0-9\p{S}\p{L}]((-?[a-zA-Z0-9\p{S}\p{L}]{0,62})?)|([a-zA-Z0-9\p{S}\p{L}](([a-zA-Z0-9\-\p{S}\p{L}]{0,61}[a-zA-Z0-9\p{S}\p{L}])?)(\.)){1,}([a-zA-Z\p{L}]){2,63})$";
    ISBN "^([0-9]{9}[0-9X]|[0-9]{13})$";
    OPAQUE_URI "^[a-zA-Z][a-zA-Z0-9+.-]*:([^/]|$)";
    RGB_COLOR r"^rgb\(\s*(0|[1-9][0-9]*)\s*,\s*(0|[1-9][0-9]*)\s*,\s*(0|[1-9][0-9]*)\s*\)$";
    SSN "^[0-9]{3}[- ][0-9]{2}[- ][0-9]{4}$";
    URI r"^(/|[a-zA-Z][a-zA-Z0-9+.-]*:/($|[^/]|/([^/ #]*@)?([^/ #@:\\^`{|}]*|[^/ #@\\^`{|}]*:[0-9]*|\[[^/ ]*\])(/|$)))";
    UUID "^[0-9a-fA-F]{8}(-?[0-9a-fA-F]{4}){3}-?[0-9a-fA-F]{12}$";
    TIME "^([0-9]{2}):([0-9]{2}):([0-9]{2})(.[0-9]+)?(z|([+-][0-9]{2}:[0-9]{2}))$";
}

/// Checks a string against a format.
type Test = fn(&str) -> bool;

/// Format validators by name. Names omit dashes, which upstream ignores when comparing them.
static FORMATS: &[(&str, Test)] = &[
    ("bsonobjectid", |text| text.len() == 24 && is_hex(text)),
    ("byte", |text| BASE64.is_match(text)),
    ("cidr", is_cidr),
    ("creditcard", is_credit_card),
    ("date", is_date),
    ("datetime", is_date_time),
    ("duration", |text| go_duration::parse_openapi(text).is_some()),
    ("email", is_email),
    ("hexcolor", |text| HEX_COLOR.is_match(text)),
    ("hostname", is_hostname),
    ("ipv4", |text| text.contains('.') && lenient_ip(text).is_some()),
    ("ipv6", |text| text.parse::<Ipv6Addr>().is_ok()),
    ("isbn", |text| is_isbn(text, 10) || is_isbn(text, 13)),
    ("isbn10", |text| is_isbn(text, 10)),
    ("isbn13", |text| is_isbn(text, 13)),
    ("k8slongname", names::is_dns_subdomain),
    ("k8sshortname", names::is_dns_label),
    ("mac", is_mac),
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
    let bits = match lenient_ip(address) {
        Some(IpAddr::V4(_)) => 32,
        Some(IpAddr::V6(_)) => 128,
        None => return false,
    };
    decimal(length).is_some_and(|length| length <= bits)
}

/// Parses an IP address whose decimal octets may have leading zeros.
fn lenient_ip(text: &str) -> Option<IpAddr> {
    let (head, tail) = text.split_at(text.rfind(':').map_or(0, |at| at + 1));
    if !tail.contains('.') {
        return text.parse().ok();
    }
    let octets: Option<Vec<String>> =
        tail.split('.').map(|octet| Some(decimal(octet)?.to_string())).collect();
    format!("{head}{}", octets?.join(".")).parse().ok()
}

fn decimal(text: &str) -> Option<u8> {
    text.parse::<u8>().ok().filter(|_| !text.starts_with('+'))
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Checks the issuer's prefix, the length and the Luhn checksum. Only digits count.
fn is_credit_card(text: &str) -> bool {
    const DOUBLED: [usize; 10] = [0, 2, 4, 6, 8, 1, 3, 5, 7, 9];
    let number: String = text.chars().filter(char::is_ascii_digit).collect();
    let digits = number.bytes().rev().map(|byte| usize::from(byte - b'0'));
    let sum: usize = digits.enumerate().map(|(at, digit)| [digit, DOUBLED[digit]][at % 2]).sum();
    CARD.is_match(&number) && sum.is_multiple_of(10)
}

fn is_date(text: &str) -> bool {
    DATE.is_match(text) && text.parse::<jiff::civil::Date>().is_ok()
}

fn is_date_time(text: &str) -> bool {
    let text = text.to_lowercase();
    let Some((date, time)) = text.split_once('t') else { return false };
    let below = |part: Option<regex::Match<'_>>, max: &str| part.is_some_and(|part| part.as_str() <= max);
    is_date(date)
        && TIME.captures(time).is_some_and(|found| {
            below(found.get(1), "23") && below(found.get(2), "59") && below(found.get(3), "59")
        })
}

/// Accepts an RFC 5322 address, which may have a display name or a trailing comment.
fn is_email(text: &str) -> bool {
    let address = text.rsplit_once('<').map_or(text, |(_, rest)| rest);
    let address = address.split(['>', '(']).next().unwrap_or_default().trim();
    let is_atoms = |part: &str| part.split('.').all(|atom| ATOM.is_match(atom));
    let is_within = |part: &str, open: char, close: char| {
        part.len() > 2 && part.starts_with(open) && part.ends_with(close)
    };
    address.rsplit_once('@').is_some_and(|(name, host)| {
        (is_atoms(name) || is_within(name, '"', '"')) && (is_atoms(host) || is_within(host, '[', ']'))
    })
}

fn is_hostname(text: &str) -> bool {
    text.len() <= 255 && text.split('.').all(|label| label.len() <= 63) && HOSTNAME.is_match(text)
}

/// Accepts 6, 8 or 20 octets, either in groups with one kind of separator or without any.
fn is_mac(text: &str) -> bool {
    [(':', 2), ('-', 2), ('.', 4), (':', text.len())].into_iter().any(|(separator, width)| {
        text.split(separator).all(|group| group.len() == width && is_hex(group))
            && matches!(text.split(separator).count() * width, 12 | 16 | 40)
    })
}

fn is_isbn(text: &str, length: usize) -> bool {
    let number: String =
        text.chars().filter(|letter| *letter != '-' && !letter.is_ascii_whitespace()).collect();
    if !ISBN.is_match(&number) {
        return false;
    }
    let digits: Vec<u32> = number.chars().map(|letter| letter.to_digit(10).unwrap_or(10)).collect();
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
    let target = text.split('?').next().unwrap_or_default();
    let has_valid_escapes = target.split('%').skip(1).all(|rest| rest.get(..2).is_some_and(is_hex));
    !text.contains(|letter: char| letter.is_ascii_control())
        && (text == "*" || OPAQUE_URI.is_match(target) || URI.is_match(target) && has_valid_escapes)
}

fn is_uuid(text: &str, version: Option<char>) -> bool {
    let digits: Vec<char> = text.chars().filter(|letter| *letter != '-').collect();
    let is_variant = |at: char| matches!(at.to_ascii_lowercase(), '8' | '9' | 'a' | 'b');
    UUID.is_match(text)
        && version.is_none_or(|version| digits[12] == version && (version == '3' || is_variant(digits[16])))
}
