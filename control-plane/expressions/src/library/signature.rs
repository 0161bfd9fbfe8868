//! Parses the signature strings in the function tables.

use crate::types::Type;

const COMPARABLE: [&str; 8] = ["int", "uint", "double", "bool", "duration", "timestamp", "string", "bytes"];

/// The opaque types defined by libraries.
const NAMED: [&str; 11] = [
    "kubernetes.URL",
    "kubernetes.Quantity",
    "kubernetes.Semver",
    "kubernetes.NamedFormat",
    "kubernetes.authorization.Authorizer",
    "kubernetes.authorization.PathCheck",
    "kubernetes.authorization.GroupCheck",
    "kubernetes.authorization.ResourceCheck",
    "kubernetes.authorization.Decision",
    "net.IP",
    "net.CIDR",
];

/// Parses a signature into whether it is a method, its argument types and its result type. `@comparable`
/// expands to several overloads.
pub(super) fn parse(text: &str) -> Vec<(bool, Vec<Type>, Type)> {
    if text.contains("@comparable") {
        return COMPARABLE.iter().map(|of| parse_overload(&text.replace("@comparable", of))).collect();
    }
    vec![parse_overload(text)]
}

fn parse_overload(text: &str) -> (bool, Vec<Type>, Type) {
    let mut rest = text;
    let member = !text.starts_with('(');
    let mut arguments = Vec::new();
    if member {
        arguments.push(of(&mut rest));
        skip(&mut rest, ".");
    }
    arguments.extend(parameters(&mut rest));
    rest = rest.trim_start();
    let result = of(&mut rest);
    assert!(rest.is_empty(), "invalid signature: {text}");
    (member, arguments, result)
}

fn skip(rest: &mut &str, text: &str) {
    *rest = rest
        .strip_prefix(text)
        .unwrap_or_else(|| panic!("invalid signature: expected {text:?} before {rest:?}"));
}

/// Parses a parameter list, such as `(int, list(A))`.
fn parameters(rest: &mut &str) -> Vec<Type> {
    skip(rest, "(");
    let mut types = Vec::new();
    while !rest.starts_with(')') {
        types.push(of(rest));
        *rest = rest.trim_start_matches([',', ' ']);
    }
    skip(rest, ")");
    types
}

fn of(rest: &mut &str) -> Type {
    // Library type names contain dots, so match them first.
    if let Some(name) = NAMED.iter().find(|name| rest.starts_with(**name)) {
        *rest = &rest[name.len()..];
        return Type::Named(name);
    }
    let end = rest.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or(rest.len());
    let (name, after) = rest.split_at(end);
    *rest = after;
    match name {
        "bool" => Type::Bool,
        "int" => Type::Int,
        "uint" => Type::Uint,
        "double" => Type::Double,
        "string" => Type::String,
        "bytes" => Type::Bytes,
        "timestamp" => Type::Timestamp,
        "duration" => Type::Duration,
        "dyn" => Type::Dyn,
        "list" | "optional" | "type" | "map" => {
            let mut parameters = parameters(rest).into_iter();
            let mut next = || parameters.next().expect("signatures specify all type parameters");
            match name {
                "list" => Type::list(next()),
                "optional" => Type::optional(next()),
                "type" => Type::kind(next()),
                _ => Type::map(next(), next()),
            }
        }
        letter if letter.len() == 1 => Type::Variable(u32::from(letter.as_bytes()[0] - b'A')),
        other => panic!("invalid signature: unknown type {other:?}"),
    }
}
