//! Decodes string literals: escapes, raw strings and triple quotes.

/// Decodes a string literal.
pub(super) fn text(quoted: &str) -> Result<String, &'static str> {
    let bytes = decode(quoted, false)?;
    String::from_utf8(bytes).map_err(|_| "unable to unescape string")
}

/// Decodes a bytes literal without its `b` prefix.
pub(super) fn bytes(quoted: &str) -> Result<Vec<u8>, &'static str> {
    decode(quoted, true)
}

fn decode(quoted: &str, bytes: bool) -> Result<Vec<u8>, &'static str> {
    let quoted = quoted.replace("\r\n", "\n").replace('\r', "\n");
    let raw = quoted.starts_with(['r', 'R']);
    let body = if raw { &quoted[1..] } else { &quoted[..] };
    let marks =
        if body.len() >= 6 && (body.starts_with("'''") || body.starts_with("\"\"\"")) { 3 } else { 1 };
    let body = &body[marks..body.len() - marks];
    if raw {
        return Ok(body.as_bytes().to_vec());
    }
    let mut decoded = Vec::with_capacity(body.len());
    let mut rest = body.chars();
    while let Some(c) = rest.next() {
        if c == '\\' {
            escape(&mut rest, bytes, &mut decoded)?;
        } else {
            push(c, &mut decoded);
        }
    }
    Ok(decoded)
}

fn push(c: char, into: &mut Vec<u8>) {
    into.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
}

fn escape(rest: &mut std::str::Chars<'_>, bytes: bool, into: &mut Vec<u8>) -> Result<(), &'static str> {
    const WRONG: &str = "unable to unescape string";
    let c = rest.next().ok_or("unable to unescape string, found '\\' as last character")?;
    let simple = match c {
        'a' => 7,
        'b' => 8,
        'f' => 12,
        'n' => b'\n',
        'r' => b'\r',
        't' => b'\t',
        'v' => 11,
        '\\' | '\'' | '"' | '`' | '?' => c as u8,
        _ => 0,
    };
    if simple != 0 {
        into.push(simple);
        return Ok(());
    }
    let (length, radix, mut value) = match c {
        'x' | 'X' => (2, 16, 0),
        'u' if !bytes => (4, 16, 0),
        'U' if !bytes => (8, 16, 0),
        '0'..='3' => (2, 8, c as u32 - '0' as u32),
        _ => return Err(WRONG),
    };
    for _ in 0..length {
        let digit = rest.next().and_then(|c| c.to_digit(radix));
        let octal = "unable to unescape octal sequence in string";
        value = value * radix + digit.ok_or(if radix == 8 { octal } else { WRONG })?;
    }
    if bytes {
        into.push(u8::try_from(value).map_err(|_| WRONG)?);
    } else {
        push(char::from_u32(value).ok_or("invalid unicode code point")?, into);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_decoded_and_raw_texts_are_not() {
        let cases = [
            (r"'a\nb'", "a\nb"),
            (r#""\x41\u00e9\U0001F451\101""#, "Aé👑A"),
            (r"r'\d+'", r"\d+"),
            (r#""""he said "no" """"#, r#"he said "no" "#),
            (r"'\`\?\\'", r"`?\"),
        ];
        for (quoted, expected) in cases {
            assert_eq!(text(quoted).as_deref(), Ok(expected), "{quoted}");
        }
        assert_eq!(bytes(r"'\xff\377é'"), Ok(vec![255, 255, 0xc3, 0xa9]));
        for wrong in [r"'\d'", r"'\x4'", r"'\ud800'", r"'\08'"] {
            assert!(text(wrong).is_err(), "{wrong}");
        }
    }
}
