//! Most examples come from RFC 8949, appendix A.

use super::*;
use crate::limits;

fn bytes(hex: &str) -> Vec<u8> {
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

fn read(hex: &str) -> Result<String, Error> {
    to_json(&bytes(hex)).map(|json| String::from_utf8(json).unwrap())
}

#[test]
fn json_round_trips_through_cbor() {
    for (json, hex) in [
        ("23", "17"),
        ("24", "1818"),
        ("1000", "1903e8"),
        ("1000000", "1a000f4240"),
        ("1000000000000", "1b000000e8d4a51000"),
        ("-1", "20"),
        ("-9223372036854775808", "3b7fffffffffffffff"),
        ("1.1", "fb3ff199999999999a"),
        (r#""\"ü""#, "4322c3bc"),
        ("[true,false,null,[],{}]", "85f5f4f680a0"),
        (r#"{"a":1,"b":[2,3]}"#, "a24161014162820203"),
    ] {
        let document = format!("d9d9f7{hex}");
        assert_eq!(from_json(json.as_bytes()).unwrap(), bytes(&document), "{json}");
        assert_eq!(read(&document).as_deref(), Ok(json));
    }
}

#[test]
fn alternative_encodings_are_decoded() {
    for (hex, json) in [
        ("f93e00", "1.5"),
        ("f9c400", "-4.0"),
        ("f90200", "0.000030517578125"),
        ("fa47c35000", "100000.0"),
        ("7f657374726561646d696e67ff", r#""streaming""#),
        ("bf61610161629f0203ffff", r#"{"a":1,"b":[2,3]}"#),
        ("d642fbff", r#""+/8=""#),
        ("d542fbff", r#""-_8""#),
        ("d7a1416182420102616b", r#"{"a":["0102","k"]}"#),
        ("d82063613a62", r#""a:b""#),
    ] {
        assert_eq!(read(hex).as_deref(), Ok(json), "{hex}");
    }
}

#[test]
fn cbor_without_a_json_equivalent_is_rejected() {
    for hex in ["f7", "f97c00", "fa7fc00000", "1bffffffffffffffff", "c24101", "a10102"] {
        assert!(matches!(read(hex), Err(Error::Unsupported(_))), "{hex}");
    }
    for hex in ["1c", "1f", "ff", "df00", "61ff", "5f6161ff", "bf6161ff"] {
        assert_eq!(read(hex), Err(Error::Malformed), "{hex}");
    }
    assert_eq!(read("0000"), Err(Error::Extraneous));
}

#[test]
fn a_hostile_body_costs_no_more_than_one_in_json() {
    for hex in ["", "19ff", "9f", "5bffffffffffffffff", "9bffffffffffffffff00", "bbffffffffffffffff"] {
        assert_eq!(read(hex), Err(Error::Truncated), "{hex}");
    }
    for nested in ["81", "9f", "c6", "a140"] {
        assert_eq!(read(&nested.repeat(100_000)), Err(Error::TooDeep), "{nested}");
    }
    let many = [vec![0x9f], vec![0xf4; limits::BODY_BYTES_MAX / 4], vec![decode::BREAK]].concat();
    assert_eq!(to_json(&many), Err(Error::TooLarge));
}

#[test]
fn fuzzed_bodies_become_json_that_survives_a_round_trip() {
    let object = br#"{"metadata":{"name":"a"},"spec":[1,-300,70000,1.5,true,null,"text",{}]}"#;
    let others = [
        "f93e00",
        "fa47c35000",
        "7f657374726561646d696e67ff",
        "bf61610161629f0203ffff",
        "d7a1416182420102616b",
    ];
    let mut seeds = others.map(bytes).to_vec();
    seeds.push(from_json(object).unwrap());
    test_support::fuzz(seeds, &|body| {
        let Ok(json) = to_json(body) else { return };
        serde_json::from_slice::<serde::de::IgnoredAny>(&json).expect("the output is JSON");
        // Skip documents that exceed the JSON parser's limits.
        let Ok(written) = from_json(&json) else { return };
        let value = |json: &[u8]| api::schema::parse_json(json).unwrap().value;
        assert_eq!(value(&to_json(&written).unwrap()), value(&json));
    });
}
