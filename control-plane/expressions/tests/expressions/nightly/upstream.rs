//! The conformance corpus of <https://github.com/google/cel-spec>, which `make nightly` downloads.
//!
//! Kubernetes always type-checks, and rejects mixed-type literals and protobuf messages, so some cases do not
//! compile. Those are printed. Cases with variables or a container are skipped.

use std::iter::Peekable;
use std::path::Path;

use kontiki_expressions::{Bindings, Budget, Environment, Expression, Type};

/// The corpus files for the features that Kubernetes enables.
const FILES: &str = "basic comparisons conversions fields fp_math integer_math lists logic macros macros2 network_ext optionals parse \
    string string_ext timestamps";

/// Name prefixes of the cases where Kubernetes v1.36 (cel-go 0.26) differs from the corpus.
const DIFFERENT_IN_KUBERNETES: &[&str] = &[
    // Kubernetes rejects IPv4-mapped IPv6 addresses.
    "network_ext/ipv4/ipv4_equals_ipv6",
    "network_ext/ipv4/ipv4_not_equals_ipv6",
    // Optional field selection on a value without fields yields none, not an error.
    "optionals/optionals/map_null_entry_no_such_key",
    "optionals/optionals/map_present_key_invalid_field",
    // Kubernetes uses version 2 of the strings library, which formats differently.
    "string_ext/format/",
    // An offset past the end yields no match instead of an error.
    "string_ext/value_errors/indexof_out_of_range",
    "string_ext/value_errors/lastindexof_out_of_range",
];

#[test]
fn results_match_cel_spec() {
    let clone = std::env::var_os("KONTIKI_PEERS").map(|peers| Path::new(&peers).join("../../cel-spec"));
    let Some(clone) = clone.filter(|clone| clone.exists()) else { return test_support::skip("cel-spec") };
    let (mut agreed, mut refused, mut wrong) = (0, 0, Vec::new());
    for file in FILES.split(' ') {
        let path = clone.join(format!("tests/simple/testdata/{file}.textproto"));
        let corpus = Node::parse(&std::fs::read_to_string(path).expect("the corpus has the file"));
        for section in corpus.all("section") {
            for case in section.all("test") {
                let Some(text) = claim(case) else { continue };
                let name = format!("{file}/{}/{}", section.text_of("name"), case.text_of("name"));
                match (holds(&text), case.get("eval_error").is_some()) {
                    (Ok(Some(true)), false) | (Ok(None) | Err(_), true) => agreed += 1,
                    (Err(error), false) => {
                        println!("{name}: {error}");
                        refused += 1;
                    }
                    _ if DIFFERENT_IN_KUBERNETES.iter().any(|known| name.starts_with(known)) => {}
                    _ => wrong.push(format!("{name}: {text}")),
                }
            }
        }
    }
    println!("{agreed} cases agree, {refused} do not compile");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(agreed > 8 * refused, "too few cases compile");
}

/// Returns whether the expression is true, `None` if evaluation fails, or an error if it does not compile.
fn holds(text: &str) -> Result<Option<bool>, String> {
    let expression =
        Expression::compile(text, &Environment::new(), &Type::Dyn).map_err(|error| error.to_string())?;
    let result = expression.evaluate(&Bindings::new(), &mut Budget::new(Budget::OBJECT));
    Ok(result.ok().map(|value| value.as_bool() == Some(true)))
}

/// Builds an expression that is true if the case passes, or that must fail if the case expects an error.
fn claim(case: &Node) -> Option<String> {
    if ["bindings", "container", "type_env", "check_only", "typed_result"]
        .iter()
        .any(|name| case.get(name).is_some())
    {
        return None;
    }
    let text = format!("({}\n)", case.text_of("expr"));
    let Some(value) = case.get("value") else { return Some(text) };
    let expected = literal(value)?;
    Some(if expected.eq_ignore_ascii_case("double('nan')") {
        format!("{text} != {text}")
    } else {
        format!("{text} == {expected}")
    })
}

/// Renders a `cel.expr.Value` as a CEL literal. Returns `None` for types and messages.
fn literal(value: &Node) -> Option<String> {
    let (kind, content) = value.fields.first()?;
    let text = String::from_utf8_lossy(&content.bytes);
    let escaped = content.bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect::<Vec<_>>().concat();
    let item = |value: &Node| Some(format!("dyn({})", literal(value)?));
    let entry = |entry: &Node| Some(format!("{}: {}", item(entry.get("key")?)?, item(entry.get("value")?)?));
    Some(match kind.as_str() {
        "bool_value" | "int64_value" => text.into_owned(),
        "uint64_value" => format!("{text}u"),
        "double_value" => format!("double('{text}')"),
        "null_value" => "null".to_owned(),
        "bytes_value" => format!("b'{escaped}'"),
        "string_value" => format!("string(b'{escaped}')"),
        "list_value" => {
            format!("[{}]", content.all("values").map(item).collect::<Option<Vec<_>>>()?.join(", "))
        }
        "map_value" => {
            format!("{{{}}}", content.all("entries").map(entry).collect::<Option<Vec<_>>>()?.join(", "))
        }
        _ => return None,
    })
}

/// A message or scalar in protobuf text format.
#[derive(Default)]
struct Node {
    fields: Vec<(String, Node)>,
    bytes: Vec<u8>,
}

impl Node {
    fn parse(text: &str) -> Self {
        let token = r#"#.*|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|[{}<>]|\[[^\]]*\]|[^\s{}<>:,;#"']+"#;
        let token = regex::Regex::new(token).expect("it is a regular expression");
        let tokens =
            token.find_iter(text).map(|found| found.as_str()).filter(|token| !token.starts_with('#'));
        Self::message(&mut tokens.peekable())
    }

    fn message<'a>(tokens: &mut Peekable<impl Iterator<Item = &'a str>>) -> Self {
        let mut message = Self::default();
        while let Some(name) = tokens.next().filter(|token| !matches!(*token, "}" | ">")) {
            let mut value = Self::default();
            let mut is_string = false;
            while let Some(quoted) = tokens.next_if(|token| token.starts_with(['"', '\''])) {
                value.bytes.extend(unescape(&quoted[1..quoted.len() - 1]));
                is_string = true;
            }
            if !is_string {
                match tokens.next().expect("a field has a value") {
                    "{" | "<" => value = Self::message(tokens),
                    word => value.bytes = word.as_bytes().to_vec(),
                }
            }
            message.fields.push((name.to_owned(), value));
        }
        message
    }

    fn all(&self, name: &'static str) -> impl Iterator<Item = &Self> {
        self.fields.iter().filter(move |(of, _)| of == name).map(|(_, value)| value)
    }

    fn get(&self, name: &'static str) -> Option<&Self> {
        self.all(name).next()
    }

    fn text_of(&self, name: &'static str) -> String {
        self.get(name).map(|value| String::from_utf8_lossy(&value.bytes).into_owned()).unwrap_or_default()
    }
}

fn unescape(mut text: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Some((plain, escape)) = text.split_once('\\') {
        bytes.extend(plain.bytes());
        let (from, digits_max, radix) = match escape.as_bytes()[0] {
            b'x' | b'X' => (1, 2, 16),
            b'u' => (1, 4, 16),
            b'U' => (1, 8, 16),
            b'0'..=b'7' => (0, 3, 8),
            letter => {
                let control = b"abtnvfr".iter().position(|known| *known == letter);
                bytes.push(control.map_or(letter, |at| 7 + at as u8));
                text = &escape[1..];
                continue;
            }
        };
        let end =
            from + escape[from..].chars().take(digits_max).take_while(|digit| digit.is_digit(radix)).count();
        let number = u32::from_str_radix(&escape[from..end], radix).expect("an escape has digits");
        if digits_max > 3 {
            bytes.extend(char::from_u32(number).expect("it is a character").to_string().bytes());
        } else {
            bytes.push(number as u8);
        }
        text = &escape[end..];
    }
    bytes.extend(text.bytes());
    bytes
}
