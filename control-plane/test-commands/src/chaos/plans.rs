//! Selects the plans of a search: `--faults`, `--random` and `--shard`.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    str::FromStr,
};

use chaos::{Injection, Kind, Planner, Topology};
use clap::builder::{PossibleValuesParser, TypedValueParser};

use super::{Chaos, Error, limits::FAULTS_PER_RUN, run::Record};

/// The values of `--faults`.
const KINDS: &[(&str, Kind)] = &[
    ("lost-response", Kind::LostResponse),
    ("crash", Kind::Crash),
    ("lagging-watch", Kind::StaleCache),
    ("rejection", Kind::Rejection),
    ("expired-watch", Kind::ExpiredWatch),
    ("stale-list", Kind::StaleList),
    ("delay", Kind::Delay),
    ("late-write", Kind::LateWrite),
    ("restart", Kind::Restart),
    ("pause", Kind::Pause),
    ("store-leader-kill", Kind::LeaderKill),
    ("api-server-kill", Kind::ServerKill),
    ("operator-leader-kill", Kind::Failover),
];

/// One of `count` disjoint parts of a search. `number` starts at 1.
#[derive(Clone, Copy)]
pub(super) struct Shard {
    number: u64,
    count: u64,
}

pub(super) fn kind_parser() -> impl TypedValueParser<Value = Kind> {
    PossibleValuesParser::new(KINDS.iter().map(|(name, _)| name))
        .map(|name| KINDS.iter().find(|(known, _)| *known == name).expect("clap has checked the name").1)
}

/// Returns the single faults, the likeliest to fail first, and then the random combinations.
pub(super) fn derive(
    options: &Chaos,
    fault_free: &[Record],
    replicas: usize,
) -> Result<Vec<Vec<Injection>>, Error> {
    let mut profile = fault_free[0].outcome.profile.clone();
    fault_free.iter().for_each(|other| profile.intersect(&other.outcome.profile));
    profile.defer_repetitions();
    let kinds = KINDS.iter().map(|(_, kind)| *kind);
    let faults =
        Kind::select(kinds.filter(|kind| options.faults.is_empty() || options.faults.contains(kind)));
    let faults = faults.per_run(FAULTS_PER_RUN).single_max(usize::MAX);
    // Only the program is paused and restarted.
    let topology = Topology { servers: 0, nodes: 0, controllers: replicas };
    let planner = Planner { faults: &faults, profile: &profile, topology };
    let random = (0..options.random.into()).filter_map(|seed| planner.random(seed));
    let mut plans: Vec<_> = planner.prioritize().into_iter().map(|fault| vec![fault]).chain(random).collect();
    if plans.is_empty() {
        return Err(Error::NoPlans);
    }
    plans.retain(|plan| options.shard.is_none_or(|shard| shard.contains(&name(plan))));
    Ok(plans)
}

pub(super) fn name(plan: &[Injection]) -> String {
    plan.iter().map(Injection::to_string).collect::<Vec<_>>().join("; ")
}

impl Shard {
    /// A plan's number would not do, because each job records its own fault-free runs, which may differ.
    fn contains(self, name: &str) -> bool {
        BuildHasherDefault::<DefaultHasher>::default().hash_one(name) % self.count == self.number - 1
    }
}

impl FromStr for Shard {
    type Err = api::Invalid;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('/').map(|(number, count)| (number.parse(), count.parse())) {
            Some((Ok(number @ 1..), Ok(count))) if number <= count => Ok(Self { number, count }),
            _ => Err("expected I/N, with I from 1 to N".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_plan_belongs_to_one_shard() {
        let shards = ["1/3", "2/3", "3/3"].map(|text| text.parse::<Shard>().unwrap());
        for name in (0..50).map(|number| format!("crash at `create jobs` #{number}")) {
            assert_eq!(shards.iter().filter(|shard| shard.contains(&name)).count(), 1);
        }
        assert!(["0/3", "4/3", "1/0", "1", "a/b"].iter().all(|text| text.parse::<Shard>().is_err()));
    }
}
