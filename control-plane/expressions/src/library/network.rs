//! The IP address and CIDR libraries.

use std::net::IpAddr;

use super::{Row, row};
use crate::cost::Cost;
use crate::notation::network::{
    Cidr, is_global_unicast, is_link_local_multicast, is_link_local_unicast, parse_cidr, parse_ip,
};
use crate::value::{EvalResult, Failure, Meter, Opaque, Value};

pub(super) const ROWS: &[Row] = &[
    row("ip", &["(string) net.IP"], Cost::Parse, |_, args| {
        Ok(Value::Opaque(Opaque::Ip(parse_ip(text(args)?)?)))
    }),
    row("ip", &["net.CIDR.() net.IP"], Cost::One, |_, args| {
        of_cidr(args, |cidr| Value::Opaque(Opaque::Ip(cidr.address)))
    }),
    row("isIP", &["(string) bool"], Cost::Parse, |_, args| Ok(Value::Bool(parse_ip(text(args)?).is_ok()))),
    row("ip.isCanonical", &["(string) bool"], Cost::ParseTwice, |_, args| {
        let text = text(args)?;
        Ok(Value::Bool(parse_ip(text)?.to_string() == *text))
    }),
    row("family", &["net.IP.() int"], Cost::One, |_, args| {
        let [Value::Opaque(Opaque::Ip(address))] = args else { return Err(Failure::Overload) };
        Ok(Value::Int(if address.is_ipv4() { 4 } else { 6 }))
    }),
    row("isUnspecified", &["net.IP.() bool"], Cost::One, |_, args| {
        of_ip(args, |address| address.is_unspecified())
    }),
    row("isLoopback", &["net.IP.() bool"], Cost::One, |_, args| of_ip(args, |address| address.is_loopback())),
    row("isLinkLocalMulticast", &["net.IP.() bool"], Cost::One, |_, args| {
        of_ip(args, is_link_local_multicast)
    }),
    row("isLinkLocalUnicast", &["net.IP.() bool"], Cost::One, |_, args| of_ip(args, is_link_local_unicast)),
    row("isGlobalUnicast", &["net.IP.() bool"], Cost::One, |_, args| of_ip(args, is_global_unicast)),
    row("cidr", &["(string) net.CIDR"], Cost::Parse, |_, args| {
        Ok(Value::Opaque(Opaque::Cidr(parse_cidr(text(args)?)?)))
    }),
    row("isCIDR", &["(string) bool"], Cost::Parse, |_, args| {
        Ok(Value::Bool(parse_cidr(text(args)?).is_ok()))
    }),
    row("containsIP", &["net.CIDR.(string) bool"], Cost::ContainsIp { text: true }, contains_ip),
    row("containsIP", &["net.CIDR.(net.IP) bool"], Cost::ContainsIp { text: false }, contains_ip),
    row("containsCIDR", &["net.CIDR.(string) bool"], Cost::ContainsCidr { text: true }, contains_cidr),
    row("containsCIDR", &["net.CIDR.(net.CIDR) bool"], Cost::ContainsCidr { text: false }, contains_cidr),
    row("prefixLength", &["net.CIDR.() int"], Cost::One, |_, args| {
        of_cidr(args, |cidr| Value::Int(i64::from(cidr.bits)))
    }),
    row("masked", &["net.CIDR.() net.CIDR"], Cost::One, |_, args| {
        of_cidr(args, |cidr| Value::Opaque(Opaque::Cidr(cidr.masked())))
    }),
];

fn text<'v>(args: &'v [Value<'_>]) -> Result<&'v str, Failure> {
    match args {
        [Value::String(text)] => Ok(text),
        _ => Err(Failure::Overload),
    }
}

fn of_ip<'a>(args: &[Value<'a>], holds: fn(&IpAddr) -> bool) -> EvalResult<'a> {
    let [Value::Opaque(Opaque::Ip(address))] = args else { return Err(Failure::Overload) };
    Ok(Value::Bool(holds(address)))
}

fn of_cidr<'a>(args: &[Value<'a>], of: fn(&Cidr) -> Value<'static>) -> EvalResult<'a> {
    let [Value::Opaque(Opaque::Cidr(cidr))] = args else { return Err(Failure::Overload) };
    Ok(of(cidr))
}

fn contains_ip<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::Opaque(Opaque::Cidr(cidr)), other] = args else { return Err(Failure::Overload) };
    let address = match other {
        Value::String(text) => parse_ip(text)?,
        Value::Opaque(Opaque::Ip(address)) => *address,
        _ => return Err(Failure::Overload),
    };
    Ok(Value::Bool(cidr.contains(address)))
}

fn contains_cidr<'a>(_: &mut Meter, args: &mut [Value<'a>]) -> EvalResult<'a> {
    let [Value::Opaque(Opaque::Cidr(cidr)), other] = args else { return Err(Failure::Overload) };
    let other = match other {
        Value::String(text) => parse_cidr(text)?,
        Value::Opaque(Opaque::Cidr(other)) => *other,
        _ => return Err(Failure::Overload),
    };
    Ok(Value::Bool(cidr.bits <= other.bits && cidr.contains(other.address)))
}
