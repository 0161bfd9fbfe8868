//! Opaque values, accessible only through library functions.

use std::cmp::Ordering;
use std::net::IpAddr;
use std::sync::Arc;

use api::quantity::Quantity;
use serde_json::Value as Json;

use super::Value;
use crate::authorizer::{Check, Decision};
use crate::notation::formats::NamedFormat;
use crate::notation::network::Cidr;
use crate::notation::semver::Version;
use crate::notation::url::Url;

/// A value of a library-defined type.
#[derive(Clone, Debug)]
pub enum Opaque<'a> {
    Quantity(Quantity),
    Url(Arc<Url>),
    Ip(IpAddr),
    Cidr(Cidr),
    Semver(Arc<Version>),
    Format(&'static NamedFormat),
    Check(Arc<Check<'a>>),
    Decision(Arc<Decision>),
}

impl<'a> Opaque<'a> {
    /// Wraps an authorization check in a value.
    pub fn check(check: Check<'a>) -> Value<'a> {
        Value::Opaque(Self::Check(Arc::new(check)))
    }

    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Url(_) => "kubernetes.URL",
            Self::Ip(_) => "net.IP",
            Self::Cidr(_) => "net.CIDR",
            Self::Semver(_) => "kubernetes.Semver",
            Self::Format(_) => "kubernetes.NamedFormat",
            Self::Check(check) => check.type_name(),
            Self::Decision(_) => "kubernetes.authorization.Decision",
        }
    }

    /// Returns the size of the value in the CEL cost model.
    pub fn size(&self) -> u64 {
        match self {
            Self::Ip(IpAddr::V4(_)) => 4,
            Self::Ip(IpAddr::V6(_)) => 16,
            Self::Cidr(cidr) => u64::from(cidr.bits.div_ceil(8)),
            _ => 1,
        }
    }

    /// Returns the result of `string()`, for the types that support it.
    pub fn to_text(&self) -> Option<String> {
        match self {
            Self::Ip(address) => Some(address.to_string()),
            Self::Cidr(cidr) => Some(cidr.to_string()),
            _ => None,
        }
    }

    pub fn to_json(&self) -> Option<Json> {
        match self {
            Self::Quantity(quantity) => Some(Json::from(quantity.to_string())),
            _ => self.to_text().map(Json::from),
        }
    }
}

impl PartialEq for Opaque<'_> {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Quantity(a), Self::Quantity(b)) => a == b,
            (Self::Url(a), Self::Url(b)) => a == b,
            (Self::Ip(a), Self::Ip(b)) => a == b,
            (Self::Cidr(a), Self::Cidr(b)) => a == b,
            (Self::Semver(a), Self::Semver(b)) => a.precedence(b) == Ordering::Equal,
            (Self::Format(a), Self::Format(b)) => a.name == b.name,
            _ => false,
        }
    }
}
