//! Parses a rule's `fieldPath`, such as `.spec.replicas` or `.labels['a.b']`.

use serde_json::Value as Json;

/// Converts a path to the form used in errors. Returns `None` if it is invalid or not in the schema.
pub(super) fn normalize(path: &str, schema: &Json) -> Option<String> {
    let (mut rest, mut schema, mut normalized) = (path, schema, String::new());
    while !rest.is_empty() {
        let name;
        if let Some(after) = rest.strip_prefix('.') {
            let end = after.find(['.', '[', ']']).unwrap_or(after.len());
            name = after[..end].to_owned();
            rest = &after[end..];
        } else {
            let quoted = rest.strip_prefix("['")?;
            let end = closing(quoted)?;
            name = unescape(&quoted[..end])?;
            rest = quoted[end + 1..].strip_prefix(']')?;
        }
        if name.is_empty() {
            return None;
        }
        if schema["properties"].is_object() {
            schema = schema["properties"].get(&name)?;
            if !normalized.is_empty() {
                normalized.push('.');
            }
            normalized.push_str(&name);
        } else {
            schema = Some(&schema["additionalProperties"]).filter(|values| !values.is_null())?;
            normalized.push_str(&format!("[{name}]"));
        }
    }
    Some(normalized)
}

/// Returns the offset of the first unescaped single quote.
fn closing(text: &str) -> Option<usize> {
    let mut escaped = false;
    for (at, c) in text.char_indices() {
        match c {
            '\'' if !escaped => return Some(at),
            '\\' => escaped = !escaped,
            _ => escaped = false,
        }
    }
    None
}

fn unescape(text: &str) -> Option<String> {
    let mut unescaped = String::with_capacity(text.len());
    let mut rest = text.chars();
    while let Some(c) = rest.next() {
        unescaped.push(match c {
            '\\' => match rest.next()? {
                'a' => '\u{7}',
                'b' => '\u{8}',
                'f' => '\u{c}',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                'v' => '\u{b}',
                same @ ('\'' | '\\') => same,
                _ => return None,
            },
            c => c,
        });
    }
    Some(unescaped)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_fields_of_the_schema_are_paths() {
        let schema = json!({"properties": {"spec": {"properties": {
            "a.b": {"type": "string"},
            "open": {"additionalProperties": true},
            "labels": {"additionalProperties": {"type": "string"}},
        }}}});
        let cases = [
            (".spec", Some("spec")),
            (".spec['a.b']", Some("spec.a.b")),
            (".spec.labels['x\\'y']", Some("spec.labels[x'y]")),
            (".spec.labels.x", Some("spec.labels[x]")),
            (".spec.open.x", Some("spec.open[x]")),
            (".spec.other", None),
            ("spec", None),
            (".spec[0]", None),
            (".spec['a.b'", None),
            (".spec.", None),
        ];
        for (path, expected) in cases {
            assert_eq!(normalize(path, &schema).as_deref(), expected, "{path}");
        }
    }
}
