//! The client certificate revocation list, stored in a ConfigMap that API servers and node agents watch.
//!
//! | key | each line |
//! |---|---|
//! | `serials` | the serial number of one certificate, in hexadecimal |
//! | `users` | an optional RFC 3339 time and a user name; revokes the user's certificates with `notBefore` up to that time, or all of them |

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use crate::certificates::Certificate;

/// Namespace of the ConfigMap that lists revoked certificates.
pub const NAMESPACE: &str = "kube-system";
/// Name of the ConfigMap that lists revoked certificates.
pub const NAME: &str = "kontiki-revoked-certificates";

const SERIALS: &str = "serials";
const USERS: &str = "users";

/// The revoked serial numbers and users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct List {
    serials: BTreeSet<String>,
    users: BTreeMap<String, Timestamp>,
}

impl List {
    /// Parses the ConfigMap's data. Malformed lines are ignored and do not affect other lines.
    pub fn read(data: &BTreeMap<String, String>) -> Self {
        let lines = |key: &str| data.get(key).map_or("", String::as_str).lines();
        let mut list = Self { serials: lines(SERIALS).filter_map(serial).collect(), ..Self::default() };
        for line in lines(USERS).filter(|line| !line.is_empty()) {
            let dated = line.split_once(' ').and_then(|(time, user)| Some((user, time.parse().ok()?)));
            let (user, until) = dated.unwrap_or((line, Timestamp::MAX));
            list.revoke_user(user, until);
        }
        list
    }

    /// Serializes the list as ConfigMap data.
    pub fn data(&self) -> BTreeMap<String, String> {
        let serials = self.serials.iter().map(|serial| format!("{serial}\n"));
        let users = self.users.iter().map(|(user, until)| format!("{until:.0} {user}\n"));
        BTreeMap::from([
            (SERIALS.to_owned(), serials.collect::<Vec<_>>().concat()),
            (USERS.to_owned(), users.collect::<Vec<_>>().concat()),
        ])
    }

    /// Revokes one certificate. Returns `false` if `text` is not a serial number.
    pub fn revoke_serial(&mut self, text: &str) -> bool {
        serial(text).map(|serial| self.serials.insert(serial)).is_some()
    }

    /// Revokes the user's certificates whose `notBefore` is at or before `until`.
    pub fn revoke_user(&mut self, user: &str, until: Timestamp) {
        let known = self.users.entry(user.to_owned()).or_insert(until);
        *known = until.max(*known);
    }

    /// Whether a certificate is revoked.
    pub fn covers(&self, certificate: &Certificate) -> bool {
        let until = self.users.get(&certificate.subject.common_name);
        self.serials.contains(&certificate.serial)
            || until.is_some_and(|until| certificate.not_before <= *until)
    }
}

/// Normalizes a serial number printed by OpenSSL or similar tools to the format of [`Certificate::serial`].
pub(crate) fn serial(text: &str) -> Option<String> {
    let digits = text.trim().trim_start_matches("serial=").trim_start_matches("0x").replace(':', "");
    if digits.is_empty() || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    Some(format!("{:0>1}", digits.trim_start_matches('0').to_ascii_uppercase()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::Subject;

    fn certificate(user: &str, serial: &str, from: &str) -> Certificate {
        let subject = Subject { common_name: user.to_owned(), ..Subject::default() };
        Certificate { subject, serial: serial.to_owned(), not_before: from.parse().unwrap() }
    }

    #[test]
    fn certificates_are_revoked_by_serial_number_and_by_user() {
        let data = [(SERIALS, "nonsense\n00:0a:ff\n"), (USERS, "2026-01-02T00:00:00Z ann lee\nbob ray\n")];
        let list = List::read(&data.map(|(key, lines)| (key.to_owned(), lines.to_owned())).into());
        assert_eq!(List::read(&list.data()).data(), list.data());
        let (early, late) = ("2026-01-01T00:00:00Z", "2026-01-03T00:00:00Z");
        for (user, serial, from, expect) in [
            ("eve", "AFF", late, true),
            ("eve", "AFE", early, false),
            ("ann lee", "1", early, true),
            ("ann lee", "1", late, false),
            ("bob ray", "1", late, true),
        ] {
            assert_eq!(list.covers(&certificate(user, serial, from)), expect, "{user} {serial} {from}");
        }
    }
}
