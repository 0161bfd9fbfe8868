//! Decides which Job to start, which Jobs to delete, and when to requeue. Performs no I/O.

use std::{sync::Arc, time::Duration};

use api::schedule::{Schedule, local_time, time_zone};
use client::{
    clock::whole_seconds,
    events::EventType::{self, Normal, Warning},
    refs::{self, object_reference},
};
use jiff::{Timestamp, tz::TimeZone};
use k8s_openapi::{
    api::{
        batch::v1::{CronJob, CronJobStatus, Job},
        core::v1::ObjectReference,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};

const SCHEDULED_AT: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// The number of missed start times above which a warning is recorded. Matches upstream.
const MISSED_MAX: i64 = 100;
/// The shortest requeue delay, for a timer that fires just before the scheduled time.
const RECHECK_MIN: Duration = Duration::from_millis(100);

/// The actions for one reconcile of a CronJob.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) create: Option<Box<Job>>,
    /// Active Jobs that must be deleted before the new one is created.
    pub(super) replace: Vec<Arc<Job>>,
    /// Finished Jobs beyond the history limits.
    pub(super) delete: Vec<Arc<Job>>,
    pub(super) status: CronJobStatus,
    /// Events to record, as (type, reason, message).
    pub(super) events: Vec<(EventType, &'static str, String)>,
    pub(super) recheck: Option<Duration>,
}

/// Returns a finished Job's condition (`Complete` or `Failed`) and completion time.
fn job_outcome(job: &Job) -> Option<(&str, Option<&Time>)> {
    let conditions = job.status.as_ref()?.conditions.as_ref()?;
    let end = conditions
        .iter()
        .find(|c| c.status == "True" && matches!(c.type_.as_str(), "Complete" | "Failed"))?;
    Some((end.type_.as_str(), job.status.as_ref()?.completion_time.as_ref()))
}

pub(super) fn plan(cron: &CronJob, jobs: &[Arc<Job>], now: Timestamp) -> Plan {
    let mut plan = Plan { status: cron.status.clone().unwrap_or_default(), ..Plan::default() };
    let spec = &cron.spec;
    follow(jobs, &mut plan);
    trim(jobs, "Complete", spec.successful_jobs_history_limit.unwrap_or(3), &mut plan);
    trim(jobs, "Failed", spec.failed_jobs_history_limit.unwrap_or(1), &mut plan);
    let zone = match spec.time_zone.as_deref().map_or(Ok(TimeZone::UTC), time_zone) {
        Ok(zone) => zone,
        Err(why) => {
            let name = spec.time_zone.as_deref().unwrap_or("");
            plan.events.push((Warning, "UnknownTimeZone", format!("invalid timeZone: {name:?}: {why}")));
            return plan;
        }
    };
    if spec.suspend == Some(true) || refs::is_terminating(cron) {
        return plan;
    }
    match Schedule::parse(&spec.schedule) {
        Err(why) => {
            let message = format!("unparseable schedule: {:?} : {why}", spec.schedule);
            plan.events.push((Warning, "UnparseableSchedule", message));
        }
        Ok(schedule) => {
            // Schedules that predate `spec.timeZone` may embed a time zone.
            let named = spec.schedule.contains("TZ=");
            if named {
                let message = "A time zone in the schedule is not supported. Set spec.timeZone instead";
                plan.events.push((Warning, "UnsupportedSchedule", message.to_owned()));
            }
            let schedule = if named { schedule } else { schedule.in_zone(zone.clone()) };
            start(cron, jobs, &schedule, &zone, now, &mut plan);
            // An `@every` interval counts from the previous scheduled time.
            let since = last_scheduled(cron, now);
            let next = schedule.next(schedule.last(since, now).unwrap_or(since));
            let wait = next.map(|at| Duration::try_from(at.duration_since(now)).unwrap_or_default());
            plan.recheck = wait.map(|wait| wait.max(RECHECK_MIN));
        }
    }
    plan
}

/// Brings the list of active Jobs up to date.
fn follow(jobs: &[Arc<Job>], plan: &mut Plan) {
    let before: Vec<ObjectReference> = plan.status.active.take().unwrap_or_default();
    let entry = |job: &Job| before.iter().find(|r| r.uid.as_deref() == Some(refs::uid(job)));
    let listed = |job: &Job| entry(job).is_some();
    let mut active = Vec::new();
    for job in jobs {
        let name = refs::name(&**job);
        match job_outcome(job) {
            // An entry keeps the resource version at which it was added.
            None if listed(job) => active.extend(entry(job).cloned()),
            // The Job was replaced and is being deleted.
            None if refs::is_terminating(&**job) => {}
            // The concurrency policy does not cover a Job from `kubectl create job --from`.
            None => {
                let message = format!("Saw a job that the controller did not create or forgot: {name}");
                plan.events.push((Warning, "UnexpectedJob", message));
            }
            Some((condition, at)) => {
                if listed(job) {
                    let message = format!("Saw completed job: {name}, condition: {condition}");
                    plan.events.push((Normal, "SawCompletedJob", message));
                }
                let last = plan.status.last_successful_time.as_ref();
                if condition == "Complete" && at > last {
                    plan.status.last_successful_time = at.cloned();
                }
            }
        }
    }
    let is_there = |r: &&ObjectReference| jobs.iter().any(|j| r.uid.as_deref() == Some(refs::uid(&**j)));
    for missing in before.iter().filter(|r| !is_there(r)) {
        let name = missing.name.as_deref().unwrap_or("");
        plan.events.push((Normal, "MissingJob", format!("Active job went missing: {name}")));
    }
    plan.status.active = Some(active).filter(|a| !a.is_empty());
}

/// Marks the oldest Jobs with this condition for deletion, down to the history limit.
fn trim(jobs: &[Arc<Job>], condition: &str, limit: i32, plan: &mut Plan) {
    let ended_so =
        |j: &&Arc<Job>| job_outcome(j).is_some_and(|(c, _)| c == condition) && !refs::is_terminating(&***j);
    let mut old: Vec<&Arc<Job>> = jobs.iter().filter(ended_so).collect();
    old.sort_by_key(|j| {
        let started = j.status.as_ref().and_then(|status| status.start_time.as_ref());
        (started.map_or(Timestamp::MAX, |time| time.0), refs::name(&***j).to_owned())
    });
    let surplus = old.len().saturating_sub(usize::try_from(limit).unwrap_or(0));
    plan.delete.extend(old.into_iter().take(surplus).cloned());
}

/// Starts the Job that is due, if any.
fn start(
    cron: &CronJob,
    jobs: &[Arc<Job>],
    schedule: &Schedule,
    zone: &TimeZone,
    now: Timestamp,
    plan: &mut Plan,
) {
    let spec = &cron.spec;
    let mut since = last_scheduled(cron, now);
    if let Some(deadline) = spec.starting_deadline_seconds
        && let Ok(earliest) = Timestamp::from_second(now.as_second() - deadline)
    {
        since = since.max(earliest);
    }
    let Some(missed) = count_missed_schedules(schedule, since, now) else {
        let why = "time difference between two schedules is less than 1 second";
        let message = format!("invalid schedule: {} : {why}", spec.schedule);
        plan.events.push((Warning, "InvalidSchedule", message));
        return;
    };
    let Some(due) = schedule.last(since, now) else { return };
    if missed > MISSED_MAX {
        let message =
            "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
        plan.events.push((Warning, "TooManyMissedTimes", message.to_owned()));
    }
    let job = new_job(cron, due, zone);
    let is_active = |job: &Job| plan.status.active.iter().flatten().any(|r| r.uid == job.metadata.uid);
    if let Some(started) = jobs.iter().find(|j| refs::name(&***j) == refs::name(&job)) {
        // The status update that followed the Job's creation may have failed.
        if !is_active(started) && job_outcome(started).is_none() && !refs::is_terminating(&**started) {
            plan.status.active.get_or_insert_default().push(object_reference(&**started));
        }
        plan.status.last_schedule_time = Some(whole_seconds(due));
        return;
    }
    let running = plan.status.active.as_ref().is_some_and(|a| !a.is_empty());
    match spec.concurrency_policy.as_deref() {
        Some("Forbid") if running => {
            let why = "Not starting job because prior execution is running and concurrency policy is Forbid";
            plan.events.push((Normal, "JobAlreadyActive", why.to_owned()));
            return;
        }
        Some("Replace") => {
            plan.replace = jobs.iter().filter(|j| is_active(j)).cloned().collect();
            plan.status.active = None;
        }
        _ => {}
    }
    plan.status.last_schedule_time = Some(whole_seconds(due));
    plan.create = Some(Box::new(job));
}

/// Returns the scheduled time of the last Job, or else the CronJob's creation time.
fn last_scheduled(cron: &CronJob, now: Timestamp) -> Timestamp {
    let last = cron.status.as_ref().and_then(|status| status.last_schedule_time.as_ref());
    last.or(cron.metadata.creation_timestamp.as_ref()).map_or(now, |time| time.0)
}

/// Estimates the number of scheduled times after `since`. Returns `None` if the schedule never fires.
fn count_missed_schedules(schedule: &Schedule, since: Timestamp, now: Timestamp) -> Option<i64> {
    let first = schedule.next(since)?;
    if now < first {
        return Some(0);
    }
    let between = schedule.next(first)?.as_second() - first.as_second();
    Some((now.as_second() - first.as_second()) / between.max(1) + 1)
}

fn new_job(cron: &CronJob, due: Timestamp, zone: &TimeZone) -> Job {
    let template = cron.spec.job_template.clone();
    let from = template.metadata.unwrap_or_default();
    let mut job = Job { spec: template.spec, ..Job::default() };
    job.metadata.name = Some(format!("{}-{}", refs::name(cron), due.as_second() / 60));
    job.metadata.namespace.clone_from(&cron.metadata.namespace);
    job.metadata.labels = from.labels;
    job.metadata.annotations = from.annotations;
    let annotations = job.metadata.annotations.get_or_insert_default();
    annotations.insert(SCHEDULED_AT.to_owned(), local_time(due, zone));
    job.metadata.owner_references = Some(vec![refs::controller_reference(cron)]);
    job
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn cron(extra: Value, status: Value) -> CronJob {
        let mut spec = json!({"schedule": "*/10 * * * *", "jobTemplate": {}});
        spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        let metadata = json!({"name": "c", "uid": "u", "creationTimestamp": "2026-01-01T00:00:00Z"});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": status})).unwrap()
    }

    fn job(name: &str, end: Option<&str>, created: &str) -> Arc<Job> {
        let conditions: Vec<Value> = end.iter().map(|c| json!({"type": c, "status": "True"})).collect();
        let metadata = json!({"name": name, "uid": name, "creationTimestamp": created});
        let status = json!({"conditions": conditions, "completionTime": created});
        Arc::new(serde_json::from_value(json!({"metadata": metadata, "status": status})).unwrap())
    }

    fn check(cron: &CronJob, jobs: &[Arc<Job>], now: &str) -> String {
        let plan = plan(cron, jobs, now.parse().unwrap());
        let created = plan
            .create
            .iter()
            .map(|j| format!("+{}", j.metadata.annotations.as_ref().unwrap()[SCHEDULED_AT]));
        let deleted = plan.replace.iter().chain(&plan.delete).map(|j| format!("-{}", refs::name(&**j)));
        let events = plan.events.iter().map(|(_, reason, _)| (*reason).to_owned());
        created.chain(deleted).chain(events).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_job_that_is_due_is_started_once() {
        let fresh = cron(json!({}), json!({}));
        assert_eq!(check(&fresh, &[], "2026-01-01T00:05:00Z"), "");
        assert_eq!(check(&fresh, &[], "2026-01-01T00:25:00Z"), "+2026-01-01T00:20:00Z");
        let noted = cron(json!({}), json!({"lastScheduleTime": "2026-01-01T00:20:00Z"}));
        assert_eq!(check(&noted, &[], "2026-01-01T00:25:00Z"), "");
        let due: Timestamp = "2026-01-01T00:20:00Z".parse().unwrap();
        let name = format!("c-{}", due.as_second() / 60);
        let started = job(&name, None, "2026-01-01T00:20:00Z");
        let forgetful = cron(json!({}), json!({"active": [{"uid": name}]}));
        assert_eq!(check(&forgetful, &[started], "2026-01-01T00:25:00Z"), "");
        let late = cron(json!({"startingDeadlineSeconds": 60}), json!({}));
        assert_eq!(check(&late, &[], "2026-01-01T00:25:00Z"), "");
        assert_eq!(check(&cron(json!({"suspend": true}), json!({})), &[], "2026-01-01T00:25:00Z"), "");
        assert_eq!(
            check(&cron(json!({"schedule": "x"}), json!({})), &[], "2026-01-01T00:25:00Z"),
            "UnparseableSchedule"
        );
    }

    #[test]
    fn concurrency_policy_is_applied() {
        let running = [job("r", None, "2026-01-01T00:10:00Z")];
        let with = |policy: &str| {
            let cron = cron(json!({"concurrencyPolicy": policy}), json!({"active": [{"uid": "r"}]}));
            check(&cron, &running, "2026-01-01T00:20:00Z")
        };
        assert_eq!(with("Allow"), "+2026-01-01T00:20:00Z");
        assert_eq!(with("Forbid"), "JobAlreadyActive");
        assert_eq!(with("Replace"), "+2026-01-01T00:20:00Z -r");
    }

    #[test]
    fn history_is_kept_within_its_limits() {
        let created = |i: usize| format!("2026-01-01T00:0{i}:00Z");
        let mut jobs: Vec<_> = (0..5).map(|i| job(&format!("s{i}"), Some("Complete"), &created(i))).collect();
        jobs.extend((0..2).map(|i| job(&format!("f{i}"), Some("Failed"), &created(i))));
        let active = json!({"active": [{"uid": "s4"}], "lastScheduleTime": "2026-01-01T00:00:00Z"});
        let cron = cron(json!({}), active);
        assert_eq!(check(&cron, &jobs, "2026-01-01T00:05:00Z"), "-s0 -s1 -f0 SawCompletedJob");
        let status = plan(&cron, &jobs, "2026-01-01T00:05:00Z".parse().unwrap()).status;
        assert!(status.active.is_none() && status.last_successful_time.is_some());
    }

    #[test]
    fn schedule_uses_the_time_zone() {
        let tokyo = cron(json!({"schedule": "10 9 * * *", "timeZone": "Asia/Tokyo"}), json!({}));
        assert_eq!(check(&tokyo, &[], "2026-01-01T00:25:00Z"), "+2026-01-01T09:10:00+09:00");
        let utc = cron(json!({"schedule": "10 9 * * *", "timeZone": "Etc/UTC"}), json!({}));
        assert_eq!(check(&utc, &[], "2026-01-01T00:25:00Z"), "");
        let unknown = cron(json!({"timeZone": "Mars/Olympus"}), json!({}));
        assert_eq!(check(&unknown, &[], "2026-01-01T00:25:00Z"), "UnknownTimeZone");
    }

    #[test]
    fn anomalies_are_reported_as_events() {
        let never = cron(json!({"schedule": "59 23 31 2 *"}), json!({}));
        assert_eq!(check(&never, &[], "2026-01-01T00:25:00Z"), "InvalidSchedule");
        let zoned = cron(json!({"schedule": "TZ=UTC 0 9 * * *"}), json!({}));
        assert_eq!(check(&zoned, &[], "2026-01-01T00:25:00Z"), "UnsupportedSchedule");
        let late = cron(json!({"schedule": "* * * * *"}), json!({}));
        assert_eq!(check(&late, &[], "2026-01-01T02:00:00Z"), "+2026-01-01T02:00:00Z TooManyMissedTimes");
        let lost = cron(json!({"suspend": true}), json!({"active": [{"uid": "x", "name": "x"}]}));
        assert_eq!(check(&lost, &[], "2026-01-01T00:25:00Z"), "MissingJob");
        let stray = [job("stray", None, "2026-01-01T00:00:00Z")];
        assert_eq!(
            check(&cron(json!({"suspend": true}), json!({})), &stray, "2026-01-01T00:05:00Z"),
            "UnexpectedJob"
        );
    }

    #[test]
    fn the_concurrency_policy_covers_only_scheduled_jobs() {
        let now = "2026-01-01T00:20:00Z";
        for policy in ["Forbid", "Replace"] {
            let cron = cron(json!({"concurrencyPolicy": policy}), json!({}));
            assert_eq!(check(&cron, &[job("manual", None, now)], now), format!("+{now} UnexpectedJob"));
            let name = plan(&cron, &[], now.parse().unwrap()).create.unwrap().metadata.name.unwrap();
            let recovered = plan(&cron, &[job(&name, None, now)], now.parse().unwrap());
            assert!(recovered.create.is_none() && recovered.status.active.is_some());
        }
    }

    #[test]
    fn an_interval_counts_from_the_previous_run() {
        let hourly = cron(json!({"schedule": "@every 1h"}), json!({}));
        let recheck = plan(&hourly, &[], "2026-01-01T00:59:00Z".parse().unwrap()).recheck;
        assert_eq!(recheck, Some(Duration::from_secs(60)));
        let recheck = plan(&hourly, &[], "2026-01-01T00:59:00.9Z".parse().unwrap()).recheck;
        assert_eq!(recheck, Some(Duration::from_millis(59_100)));
    }

    #[test]
    fn a_deleted_cron_job_only_tracks_its_jobs_and_trims_them_by_start_time() {
        let now = "2026-01-01T00:25:00Z";
        let mut jobs = [job("a", Some("Failed"), now), job("b", Some("Failed"), now)];
        Arc::make_mut(&mut jobs[1]).status.as_mut().unwrap().start_time = Some(Time(Timestamp::UNIX_EPOCH));
        let mut deleted = cron(json!({}), json!({"active": [{"uid": "a"}]}));
        deleted.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
        assert_eq!(check(&deleted, &jobs, now), "-b SawCompletedJob");
    }
}
