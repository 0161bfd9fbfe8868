//! Supplies the console overview with state that is not in API objects: store members, certificates, backups
//! and resource usage.

use std::sync::Arc;

use apiserver::pki::Validity;
use console::overview::{Backup, ControlPlane, Overview, Server, Source, Usage};
use jiff::Timestamp;
use operations::{backup, certificates::CertificateRole, presence};
use registry::Registry;

use super::Wiring;
use crate::Options;

pub(super) fn serve(wiring: &Wiring<'_>, #[cfg(feature = "monitoring")] charts: monitoring::charts::Charts) {
    let source = OwnServer {
        options: wiring.plan.options.clone(),
        in_memory: wiring.plan.mode.is_in_memory(),
        registry: wiring.registry.clone(),
        member: wiring.backend.member().cloned(),
        #[cfg(feature = "monitoring")]
        charts,
    };
    let access = wiring.api.access();
    access.serve("overview", Arc::new(Overview::new(access.clone(), Arc::new(source))));
}

struct OwnServer {
    options: Options,
    in_memory: bool,
    registry: Registry,
    member: Option<store::Handle>,
    #[cfg(feature = "monitoring")]
    charts: monitoring::charts::Charts,
}

impl Source for OwnServer {
    fn control_plane(&self) -> ControlPlane {
        #[cfg(feature = "volume-backups")]
        let (location_faults, volumes) = {
            use console::overview::Volume;

            let report = volume_backups::Report::cached(&self.registry).unwrap_or_default();
            let volumes = report.volumes.into_iter();
            let volumes =
                volumes.map(|it| (it.name, Volume { unprotected: it.unprotected, failure: it.failure }));
            (report.location_faults, volumes.collect())
        };
        #[cfg(not(feature = "volume-backups"))]
        let (location_faults, volumes) = Default::default();
        ControlPlane {
            server: self.options.name.clone(),
            servers: self.member.as_ref().map(|member| self.servers(member)).unwrap_or_default(),
            is_store_full: self.member.as_ref().is_some_and(|member| member.maintenance().no_space()),
            certificates: if self.in_memory { Vec::new() } else { self.certificates() },
            backup: if self.in_memory { None } else { self.backup() },
            location_faults,
            volumes,
        }
    }

    #[cfg(feature = "monitoring")]
    fn usage(&self) -> Usage {
        use console::overview::{Gauge, NodeUsage};

        let gauge = |fill: monitoring::charts::FilesystemUsage| {
            let capacity = fill.capacity_bytes as f64;
            Gauge { used: Some(fill.used() * capacity), capacity }
        };
        let usage = self.charts.usage();
        let nodes = usage.nodes.iter().map(|node| {
            let disk = node.disk.map(gauge).unwrap_or_default();
            (node.name.clone(), NodeUsage { cores: node.cpu, memory_bytes: node.memory, disk })
        });
        let claims = usage.volumes.iter().map(|it| (it.namespace.clone(), it.claim.clone(), gauge(it.fill)));
        Usage { nodes: nodes.collect(), claims: claims.collect() }
    }

    #[cfg(not(feature = "monitoring"))]
    fn usage(&self) -> Usage {
        Usage::default()
    }
}

impl OwnServer {
    fn servers(&self, member: &store::Handle) -> Vec<Server> {
        let status = member.raft().status();
        let leader = status.leader.and_then(|id| status.members.get(&id)).map(|(leader, _)| &leader.name);
        let lags = presence::lags(&status).or_else(|| presence::published_lags(&self.registry, leader?));
        let servers = status.members.iter().map(|(id, (member, votes))| Server {
            name: member.name.clone(),
            leads: status.leader == Some(*id),
            votes: *votes,
            answers: lags.as_ref().map(|lags| lags.contains_key(&member.name)),
            lag: lags.as_ref().and_then(|lags| lags.get(&member.name).copied()),
        });
        let mut servers: Vec<Server> = servers.collect();
        servers.sort_by(|a, b| a.name.cmp(&b.name));
        servers
    }

    fn certificates(&self) -> Vec<(String, Validity)> {
        let authorities = ["ca.crt", "store-ca.crt"].map(|name| self.options.authorities().join(name));
        let options = self.options.operations();
        let own = CertificateRole::by(&options).map(|role| role.files(&options).certificate);
        let read = |file: std::path::PathBuf| {
            let validity = Validity::of(&std::fs::read(&file).ok()?)?;
            Some((file.file_name()?.to_string_lossy().into_owned(), validity))
        };
        authorities.into_iter().chain(own).filter_map(read).collect()
    }

    fn backup(&self) -> Option<Backup> {
        let status = backup::status(&self.options.data_dir).ok().flatten()?;
        let created_at =
            |last: &backup::CompletedBackup| Timestamp::from_millisecond(last.unix_ms.try_into().ok()?).ok();
        Some(Backup {
            last: status.last.as_ref().and_then(created_at),
            is_overdue: status.is_overdue(store::clock::now_unix_ms()),
            failure: status.failure,
        })
    }
}
