//! Chooses the backup to restore from a location.
//!
//! Backups are ranked by store revision, because the timestamp in a backup's name depends on the server's
//! clock. If the backups come from different clusters, or from both a cluster and its restored copy, the
//! operator must choose.

use std::collections::BTreeMap;

use client::error::chain;

use super::{Error, Key, Location, Verified, archive};

struct Candidate {
    name: String,
    cluster: Option<String>,
    /// Store cluster ID, which changes with every restore.
    store: u64,
    revision: i64,
}

/// Returns the name and contents of the valid backup with the newest data. Reports each skipped backup to
/// `progress`. Blocking.
pub fn choose(location: &Location, key: &Key, progress: &dyn Fn(&str)) -> Result<(String, Verified), Error> {
    // Skip only invalid archives. Other errors, such as network errors, do not mean that the backup is bad.
    let skip = |name: &str, why: Error| {
        if !why.is_in_archive() {
            return Err(why);
        }
        progress(&format!("skipping {}: {}", location.path_of(name), chain(&why)));
        Ok(why)
    };
    let entries = location.list()?;
    let (mut failure, mut candidates) = (Error::NoBackup(location.text.clone(), entries.len()), Vec::new());
    for name in entries.into_iter().filter(|entry| entry.is_for(key)).map(|entry| entry.name) {
        match archive::head(location.read(&name)?, key) {
            Ok((manifest, snapshot)) => {
                let cluster = manifest.lineage.map(|lineage| lineage.cluster);
                candidates.push(Candidate {
                    name,
                    cluster,
                    store: snapshot.cluster_id,
                    revision: snapshot.revision,
                });
            }
            Err(why) => failure = skip(&name, why)?,
        }
    }
    let ranked = rank(&candidates)?;
    if let Some(latest) = candidates.last().filter(|latest| ranked.first() != Some(&latest.name.as_str())) {
        progress(&format!("{} has the latest time, but not the highest revision", latest.name));
    }
    for name in ranked {
        match location.verify(name, key) {
            Ok(verified) => return Ok((name.to_owned(), verified)),
            Err(why) => failure = skip(name, why)?,
        }
    }
    Err(failure)
}

/// Returns the backup names, best first. `by_time` must be sorted oldest first.
fn rank(by_time: &[Candidate]) -> Result<Vec<&str>, Error> {
    let mut ranked: Vec<&Candidate> = by_time.iter().collect();
    ranked.sort_by_key(|candidate| candidate.revision);
    let Some(best) = ranked.last() else { return Ok(Vec::new()) };
    let clusters: Vec<&String> = by_time.iter().filter_map(|one| one.cluster.as_ref()).collect();
    // Detect that the original cluster kept creating backups after a copy was restored, as in a restore
    // drill.
    let has_forked =
        by_time.iter().skip_while(|one| one.store != best.store).any(|one| one.store != best.store);
    if has_forked || clusters.windows(2).any(|pair| pair[0] != pair[1]) {
        let newest: BTreeMap<_, _> =
            ranked.iter().map(|one| ((&one.cluster, one.store), (one.name.clone(), one.revision))).collect();
        return Err(Error::SeveralClusters(newest.into_values().collect()));
    }
    Ok(ranked.into_iter().rev().map(|one| one.name.as_str()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_revision_of_a_single_history_is_chosen() {
        for (case, backups, expected) in [
            ("in order", [("a", 1, 10), ("a", 1, 20), ("a", 1, 20)], Some("210")),
            ("a wrong clock", [("a", 1, 20), ("a", 1, 30), ("a", 1, 10)], Some("102")),
            ("restored", [("a", 1, 10), ("a", 1, 20), ("a", 2, 900)], Some("210")),
            ("a rehearsal", [("a", 1, 10), ("a", 2, 900), ("a", 1, 20)], None),
            ("a new cluster with the old keys", [("a", 1, 10), ("a", 1, 20), ("b", 1, 30)], None),
        ] {
            let candidates = backups.into_iter().enumerate().map(|(time, (cluster, store, revision))| {
                Candidate { name: time.to_string(), cluster: Some(cluster.to_owned()), store, revision }
            });
            let order = rank(&candidates.collect::<Vec<_>>()).ok().map(|names| names.concat());
            assert_eq!(order.as_deref(), expected, "{case}");
        }
    }
}
