//! The `clusterset.local` zone (KEP-1645). Performs no I/O.
//!
//! A ServiceImport is resolved through its derived Service and that Service's EndpointSlices, which are in
//! the import's namespace. Users can therefore only create names in namespaces that they can write to.

use std::{net::IpAddr, sync::LazyLock};

use hickory_server::proto::rr::{Name, RData, RecordType, rdata::TXT};

use crate::{
    table::Table,
    zone::{self, Answer, Endpoint, Service, Source, Zone},
};

pub const DOMAIN: &str = "clusterset.local.";

pub static ZONE: LazyLock<Zone> =
    LazyLock::new(|| Zone { domain: Name::from_ascii(DOMAIN).expect("the domain is a DNS name") });

/// Answers a query for a name in the `clusterset.local` zone.
pub fn answer(table: &Table, name: &Name, kind: RecordType) -> Answer {
    let Some(labels) = zone::labels(name, usize::from(ZONE.domain.num_labels())) else {
        return Answer::default();
    };
    let imports = Imports(table);
    match labels.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [.., "pod"] => Answer::default(),
        // The name server has no name in this zone.
        [] if kind == RecordType::NS => Answer { exists: true, ..Answer::default() },
        ["dns-version"] => {
            zone::only(kind == RecordType::TXT, name, vec![RData::TXT(TXT::new(vec!["1.0.0".to_owned()]))])
        }
        // The multicluster DNS specification defines no records for `CLUSTER.SERVICE.NAMESPACE.svc`, but that
        // name exists as the parent of the cluster's endpoint names.
        [cluster, service, namespace, "svc"] if !cluster.starts_with('_') => {
            let endpoints = imports.endpoints(namespace, service);
            let mut hosts = endpoints.iter().filter_map(|one| one.hostname.as_ref()?.split_once('.'));
            Answer { exists: hosts.any(|(_, of)| of == cluster), ..Answer::default() }
        }
        [host, cluster, service, namespace, "svc"] if !host.starts_with('_') => {
            zone::endpoint(&imports, name, kind, namespace, service, &format!("{host}.{cluster}"))
        }
        _ => ZONE.answer(&imports, name, kind).unwrap_or_default(),
    }
}

/// A `Source` that resolves ServiceImports instead of Services.
struct Imports<'a>(&'a Table);

impl Source for Imports<'_> {
    fn service(&self, namespace: &str, name: &str) -> Option<Service> {
        self.0.service(namespace, self.0.derived_service(namespace, name)?)
    }

    /// Only endpoints of headless imports have names, of the form `HOST.CLUSTER`.
    fn endpoints(&self, namespace: &str, service: &str) -> Vec<Endpoint> {
        let derived = self.0.derived_service(namespace, service);
        let headless =
            derived.filter(|derived| self.0.service(namespace, derived) == Some(Service::Headless));
        let all = headless.into_iter().flat_map(|derived| self.0.ready_endpoints(namespace, derived));
        all.filter_map(|(one, cluster)| {
            Some(Endpoint { hostname: Some(format!("{}.{}", one.label(), cluster?)), ..one })
        })
        .collect()
    }

    fn has_namespace(&self, namespace: &str) -> bool {
        self.0.has_namespace(namespace)
    }

    fn names_of(&self, ip: IpAddr) -> Vec<String> {
        self.0.names_of(ip)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> Table {
        let mut table = Table::default();
        for line in [
            r#"["service/shop/web", [null, false, ["10.96.0.1"], [], null]]"#,
            r#"["service/shop/local", [null, false, ["10.96.0.3"], [], null]]"#,
            r#"["service/shop/d1", [null, false, ["10.96.0.2"], [["t", "tcp", 42], ["u", "udp", 42]], "web"]]"#,
            r#"["slice/shop/d1-b", ["d1", [], [["10.2.0.7", "web-0", true]], "b"]]"#,
            r#"["service/shop/d2", [null, true, [], [], "db"]]"#,
            r#"["slice/shop/db-1", ["db", [], [["10.1.0.1", "db-0", true]], null]]"#,
            r#"["slice/shop/d2-a", ["d2", [["sql", "tcp", 5432]], [["10.1.0.1", "db-0", true]], "a"]]"#,
            r#"["slice/shop/d2-b", ["d2", [["sql", "tcp", 5432]], [["10.2.0.1", null, true], ["10.2.0.2", "db-1", false]], "b"]]"#,
            r#"["service/other/forged", [null, false, ["10.96.0.4"], [], "api.shop"]]"#,
        ] {
            table.apply(line.as_bytes()).unwrap();
        }
        table
    }

    fn query(table: &Table, name: &str, kind: RecordType) -> Option<String> {
        let answer = answer(table, &Name::from_ascii(format!("{name}.{DOMAIN}")).unwrap(), kind);
        let records: Vec<String> = answer.answers.iter().map(|record| record.data.to_string()).collect();
        answer.exists.then(|| records.join(", ").replace(".shop.svc.clusterset.local.", ""))
    }

    #[test]
    fn imports_have_the_names_of_the_specification() {
        use RecordType::{A, SRV, TXT};
        let mut table = table();
        for (name, kind, expect) in [
            ("web.shop.svc", A, Some("10.96.0.2")),
            ("web.shop.svc", SRV, Some("0 100 42 web")),
            ("_u._udp.web.shop.svc", SRV, Some("0 100 42 web")),
            ("db.shop.svc", A, Some("10.1.0.1, 10.2.0.1")),
            ("_sql._tcp.db.shop.svc", SRV, Some("0 50 5432 db-0.a.db, 0 50 5432 10-2-0-1.b.db")),
            ("db-0.a.db.shop.svc", A, Some("10.1.0.1")),
            ("10-2-0-1.b.db.shop.svc", A, Some("10.2.0.1")),
            ("a.db.shop.svc", A, Some("")),
            ("dns-version", TXT, Some("1.0.0")),
            ("db-0.b.db.shop.svc", A, None),
            ("db-1.b.db.shop.svc", A, None),
            ("db-0.db.shop.svc", A, None),
            ("web-0.b.web.shop.svc", A, None),
            ("local.shop.svc", A, None),
            ("d1.shop.svc", A, None),
            ("api.shop.svc", A, None),
            ("10-1-0-1.shop.pod", A, None),
        ] {
            assert_eq!(query(&table, name, kind).as_deref(), expect, "{name} {kind}");
        }
        table.apply(br#"["service/shop/d1", null]"#).unwrap();
        assert_eq!(query(&table, "web.shop.svc", A), None);
    }

    #[test]
    fn a_huge_import_makes_no_more_records_than_an_answer_could_hold() {
        let ports: Vec<_> = (1..=100).map(|port| (format!("p{port}"), "tcp", port)).collect();
        let endpoints: Vec<_> = (1..=250).map(|last| (format!("10.3.0.{last}"), (), true)).collect();
        let mut table = table();
        table
            .apply(&serde_json::to_vec(&("slice/shop/d2-c", ("d2", ports, endpoints, "c"))).unwrap())
            .unwrap();
        let name = Name::from_ascii(format!("db.shop.svc.{DOMAIN}")).unwrap();
        assert_eq!(answer(&table, &name, RecordType::SRV).answers.len(), crate::limits::SRV_RECORDS_MAX);
    }

    #[test]
    fn an_address_has_a_name_in_the_cluster_set_unless_it_has_a_local_one() {
        for (ip, expect) in [
            ("10.96.0.2", "web.shop.svc.clusterset.local."),
            ("10.2.0.1", "10-2-0-1.b.db.shop.svc.clusterset.local."),
            ("10.1.0.1", "db-0.db.shop.svc"),
            ("10.2.0.7", ""),
        ] {
            assert_eq!(table().names_of(ip.parse().unwrap()).join(" "), expect);
        }
    }
}
