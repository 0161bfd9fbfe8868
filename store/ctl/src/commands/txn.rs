//! `txn`: reads a transaction from standard input, in the format of etcdctl.
//!
//! ```text
//! value("a") = "1"        comparisons: of value, version, create, mod or lease
//! mod("b") > "0"
//!                         an empty line ends them
//! put a 2                 requests for when all comparisons are true: get, put, del, with their flags
//! get b
//!                         an empty line
//! get a                   requests for when one is false
//! ```
//!
//! The last section must also end with an empty line. Otherwise the input is considered truncated and the
//! transaction is not sent.

use std::io::Write;

use bytes::Bytes;
use clap::Parser;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcd::etcdserverpb::request_op::Request;
use store::limits::RECORD_BYTES_MAX;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

use super::GlobalFlags;
use super::kv_requests::{Del, Get, Put};
use crate::Error;
use crate::go_strings;
use crate::output::kv_responses;

/// Run a transaction that is read from standard input.
#[derive(Clone, Debug, clap::Args)]
pub struct Txn {
    #[command(flatten)]
    global: GlobalFlags,
    /// Prompt for each part of the transaction.
    #[arg(short = 'i', long)]
    interactive: bool,
}

/// One request line of a transaction.
#[derive(Parser)]
#[command(no_binary_name = true, disable_help_subcommand = true)]
enum RequestLine {
    Get(Get),
    Put(Put),
    Del(Del),
}

/// Runs the command.
pub async fn run(
    Txn { global, interactive }: Txn,
    input: &mut (dyn AsyncBufRead + Send + Unpin),
    out: &mut (dyn Write + Send),
) -> Result<(), Error> {
    let mut input = input.take(RECORD_BYTES_MAX as u64);
    let mut announce = |title: &str| match interactive {
        true => writeln!(out, "{title}:").and_then(|()| out.flush()),
        false => Ok(()),
    };
    announce("compares")?;
    let compare = lines(&mut input, compare).await?;
    announce("success requests (get, put, del)")?;
    let success = lines(&mut input, request).await?;
    announce("failure requests (get, put, del)")?;
    let failure = lines(&mut input, request).await?;
    let request = global.connection.within_size_limit(pb::TxnRequest { compare, success, failure })?;
    let response = global.connection.kv_client().await?.txn(request).await?.into_inner();
    global.print(&kv_responses::txn(&response, global.style()), out)
}

/// Reads and parses lines until a blank line.
async fn lines<T>(
    input: &mut (impl AsyncBufRead + Unpin),
    parse: impl Fn(&str) -> Result<T, Error>,
) -> Result<Vec<T>, Error> {
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        input.read_line(&mut line).await?;
        if !line.ends_with('\n') {
            return Err(Error::Input("EOF: an empty line ends each of the three parts".to_owned()));
        }
        let line = line.trim();
        if line.is_empty() {
            return Ok(lines);
        }
        lines.push(parse(line)?);
    }
}

fn compare(line: &str) -> Result<pb::Compare, Error> {
    let malformed = || Error::Input(format!("malformed comparison: {line}"));
    let (target, rest) = line.split_once('(').ok_or_else(malformed)?;
    let (key, rest) = go_strings::parse_quoted(rest.trim_start()).ok_or_else(malformed)?;
    let rest = rest.strip_prefix(')').ok_or_else(malformed)?.trim_start();
    let (order, rest) = rest.split_once(char::is_whitespace).ok_or_else(malformed)?;
    let result = match order {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        "<" => CompareResult::Less,
        ">" => CompareResult::Greater,
        _ => return Err(malformed()),
    };
    let (value, rest) = go_strings::parse_quoted(rest.trim_start()).ok_or_else(malformed)?;
    if !rest.trim().is_empty() {
        return Err(malformed());
    }
    let number = || {
        let number = std::str::from_utf8(&value).ok().and_then(|text| text.parse().ok());
        number.ok_or_else(|| Error::Input(format!("invalid txn compare request: {line} (not a number)")))
    };
    let (target, union) = match target.trim() {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number()?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number()?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number()?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.clone().into())),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number()?)),
        other => {
            return Err(Error::Input(format!("malformed comparison: {line} (unknown target {other})")));
        }
    };
    Ok(pb::Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        range_end: Bytes::new(),
        target_union: Some(union),
    })
}

fn request(line: &str) -> Result<pb::RequestOp, Error> {
    let malformed = |why: String| Error::Input(format!("invalid txn request: {line}{why}"));
    let words = go_strings::split_words(line).ok_or_else(|| malformed(String::new()))?;
    let parsed = RequestLine::try_parse_from(words).map_err(|error| {
        // Keep only the first line of clap's error. The rest is usage text.
        malformed(error.to_string().lines().next().map(|why| format!(" ({why})")).unwrap_or_default())
    })?;
    let request = match parsed {
        RequestLine::Get(get) => Request::RequestRange(get.request()?),
        RequestLine::Put(put) => {
            Request::RequestPut(put.request(None).map_err(|error| malformed(format!(" ({error})")))?)
        }
        RequestLine::Del(delete) => Request::RequestDeleteRange(delete.request()?),
    };
    Ok(pb::RequestOp { request: Some(request) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparisons_are_read() {
        let read = compare("mod(\"a\\x00b\") > \"7\"").unwrap();
        assert_eq!((read.key.as_ref(), read.target_union), (&b"a\0b"[..], Some(TargetUnion::ModRevision(7))));
        assert_eq!((read.target, read.result), (CompareTarget::Mod.into(), CompareResult::Greater.into()));
        let read = compare("val(\"k\")  !=  \"two words\"").unwrap();
        assert_eq!(read.target_union, Some(TargetUnion::Value("two words".into())));
        let wrong = [
            ("", "malformed"),
            ("val(\"a\") = 1", "malformed"),
            ("value(a) = \"1\"", "malformed"),
            ("value(\"a\") == \"1\"", "malformed"),
            ("value(\"a\") = \"1\" x", "malformed"),
            ("foo(\"a\") = \"1\"", "unknown target foo"),
            ("mod(\"a\") = \"x\"", "not a number"),
        ];
        for (line, why) in wrong {
            let error = compare(line).unwrap_err().to_string();
            assert!(error.contains(why), "{line}: {error}");
        }
    }

    #[test]
    fn requests_are_read() {
        let Some(Request::RequestPut(put)) = request("put 'a b' \"1\\n\" --prev-kv").unwrap().request else {
            panic!("not a put")
        };
        assert_eq!((put.key.as_ref(), put.value.as_ref(), put.prev_kv), (&b"a b"[..], &b"1\n"[..], true));
        let Some(Request::RequestRange(get)) = request("get a --prefix --limit 2").unwrap().request else {
            panic!("not a get")
        };
        assert_eq!((get.range_end.as_ref(), get.limit), (&b"b"[..], 2));
        for wrong in ["foo a", "put a", "put 'a", "get", "del a b c", "del --prefix", "get a --at -1m"] {
            let error = request(wrong).map(drop).unwrap_err().to_string();
            assert!(
                error.contains("invalid txn request") || error.contains("specify a key"),
                "{wrong}: {error}"
            );
        }
    }

    #[tokio::test]
    async fn a_section_is_terminated_by_a_blank_line_not_eof() {
        let mut input = "a\nb\n\n \nc".as_bytes();
        let whole = |line: &str| Ok(line.to_owned());
        assert_eq!(lines(&mut input, whole).await.unwrap(), ["a", "b"]);
        assert!(lines(&mut input, whole).await.unwrap().is_empty());
        lines(&mut input, whole).await.unwrap_err();
    }
}
