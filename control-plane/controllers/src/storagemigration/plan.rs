//! Decides which objects to migrate, and computes the migration's status. Performs no I/O.

use api::Status;
use k8s_openapi::{
    api::storagemigration::v1::StorageVersionMigration as Migration,
    apimachinery::pkg::apis::meta::v1::{Condition, Time},
};
use serde_json::Value;

/// The state of a migration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State {
    Running,
    Succeeded,
    /// The migration failed with this message.
    Failed(String),
}

pub(super) fn is_finished(migration: &Migration) -> bool {
    has_condition(migration, "Succeeded") || has_condition(migration, "Failed")
}

pub(super) fn is_running(migration: &Migration) -> bool {
    has_condition(migration, "Running")
}

fn has_condition(migration: &Migration, kind: &str) -> bool {
    let mut conditions = migration.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|one| one.status == "True" && one.type_ == kind)
}

/// Returns the revision at which the migration started, if it has.
pub(super) fn began_at(migration: &Migration) -> Option<u64> {
    migration.status.as_ref()?.resource_version.as_deref()?.parse().ok()
}

/// Returns the revision above which objects need no migration. If the CRD has changed since the migration
/// started, its storage version may have changed too, so this returns `u64::MAX` to migrate all objects.
pub(super) fn done_after(began_at: u64, definition: Option<&Value>) -> u64 {
    let changed_at = definition.map_or(0, |one| api::meta::resource_version(one).parse().unwrap_or(u64::MAX));
    if changed_at > began_at { u64::MAX } else { began_at }
}

/// Returns a CRD's storage version.
pub(super) fn storage_version(definition: &Value) -> Option<&str> {
    definition["spec"]["versions"].as_array()?.iter().find(|one| one["storage"] == true)?["name"].as_str()
}

/// Returns whether a write error is permanent, such as a policy denial.
pub(super) fn is_final(refusal: &Status) -> bool {
    match refusal.code {
        // From the server itself, these mean that the object or its resource is gone, or that leadership was lost.
        404 | 409 => refusal.is_from_webhook() && refusal.details.is_none(),
        code => (400..500).contains(&code) && code != 429,
    }
}

/// Extracts the continue token from the error that is returned when a list's revision has been compacted. The
/// token resumes the list at the latest revision.
pub(super) fn token_after_expiry(refusal: &Status) -> Option<String> {
    Some(serde_json::to_value(refusal).ok()?["metadata"]["continue"].as_str()?.to_owned())
}

/// Returns the migration with the conditions for `state`, preserving unrelated conditions.
pub(super) fn in_state(migration: &Migration, state: &State, now: &Time) -> Migration {
    let (kind, reason, message) = match state {
        State::Running => ("Running", "MigrationRunning", ""),
        State::Succeeded => ("Succeeded", "StorageVersionMigrationSucceeded", ""),
        State::Failed(why) => (
            "Failed",
            "StorageVersionMigrationFailed",
            &why[..why.floor_char_boundary(crate::limits::MIGRATION_MESSAGE_BYTES_MAX)],
        ),
    };
    let condition = |kind: &str, status: &str, message: &str| Condition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        last_transition_time: now.clone(),
        observed_generation: None,
    };
    let mut migration = migration.clone();
    let conditions = migration.status.get_or_insert_default().conditions.get_or_insert_default();
    conditions.retain(|one| one.type_ != kind && one.type_ != "Running");
    if *state != State::Running {
        conditions
            .push(Condition { reason: "MigrationCompleted".to_owned(), ..condition("Running", "False", "") });
    }
    conditions.push(condition(kind, "True", message));
    migration
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn later_writes_count_as_migrated_unless_the_definition_changed_meanwhile() {
        let definition = |revision: &str| json!({"metadata": {"resourceVersion": revision}});
        assert_eq!(done_after(10, None), 10);
        assert_eq!(done_after(10, Some(&definition("10"))), 10);
        assert_eq!(done_after(10, Some(&definition("11"))), u64::MAX);
    }

    #[test]
    fn the_running_condition_has_its_own_reasons() {
        for (state, reason) in
            [(State::Running, "MigrationRunning"), (State::Succeeded, "MigrationCompleted")]
        {
            let migration = in_state(&Migration::default(), &state, &Time(jiff::Timestamp::UNIX_EPOCH));
            assert_eq!(migration.status.unwrap().conditions.unwrap()[0].reason, reason);
        }
    }

    #[test]
    fn expired_list_resumes_with_the_continue_token() {
        assert_eq!(token_after_expiry(&Status::expired("old").with_continue("t")).as_deref(), Some("t"));
        assert_eq!(token_after_expiry(&Status::internal("down")), None);
    }

    #[test]
    fn a_denial_fails_the_migration_unless_it_is_transient() {
        for (code, expect) in [(401, true), (404, true), (409, true), (429, false), (500, false)] {
            let mut denial = Status::bad_request("admission webhook \"w\" denied the request");
            denial.code = code;
            assert_eq!(is_final(&denial), expect, "{code}");
        }
        let hooks = client::typed::resource_of::<Migration>().group_resource();
        assert!(!is_final(&Status::not_found(&hooks, "webhook")) && !is_final(&Status::no_such_resource()));
    }
}
