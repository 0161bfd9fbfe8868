//! The progress of a resize, and its events.

use client::error::chain;
use k8s_openapi::api::core::v1::Pod;

use super::{Event, Key, Memory};
use crate::pod::{
    allocation::{Grant, POD_LEVEL, Record},
    resize::{self, Obstacle, Pending},
};

impl Memory {
    /// Records why the resources of `wanted` cannot be allocated. Returns an event, unless one has already
    /// reported this obstacle for this generation.
    pub fn defer_resize(&mut self, wanted: &Pod, reason: Obstacle, message: String) -> Option<Event> {
        let generation = wanted.metadata.generation;
        let is_reported = self
            .resize
            .pending
            .as_ref()
            .is_some_and(|old| (old.reason, old.generation) == (reason, generation));
        let event = (!is_reported).then(|| {
            let event_reason = match reason {
                Obstacle::Deferred => "ResizeDeferred",
                Obstacle::Infeasible => "ResizeInfeasible",
            };
            Event::warning(event_reason, resize::summary(wanted, reason.as_str(), Some(&message)))
        });
        self.resize.pending = Some(Pending { reason, message, generation });
        event
    }

    /// Records that the resources of `wanted` are allocated, also in its checkpoint. Returns the event to record.
    pub fn allocate_resize(&mut self, wanted: &Pod, record: &mut Record) -> Event {
        (record.grant, record.pod_limits_due) = (Grant::wanted(wanted), true);
        self.due.clear(&Key::Resize);
        let pod_level = self.resize.pod_level.take();
        self.resize = resize::Memory { pod_level, pod_limits_due: true, ..resize::Memory::default() };
        Event::normal("ResizeStarted", resize::summary(wanted, "started", None))
    }

    /// Records the result of a resize, also in the checkpoint. Returns an event, unless an error is repeated.
    pub fn conclude_resize(
        &mut self,
        pod: &Pod,
        record: &mut Record,
        outcome: Result<(), resize::Error>,
    ) -> Option<Event> {
        let Err(error) = outcome else {
            record.pod_limits_due = self.resize.pod_limits_due;
            self.resize.pod_level = record.applied.get(POD_LEVEL).cloned();
            self.resize.error = None;
            return Some(Event::normal("ResizeCompleted", resize::summary(pod, "completed", None)));
        };
        self.resize.pod_limits_due = record.pod_limits_due;
        let why = chain(&error);
        let is_new = self.resize.error.replace(why.clone()).as_ref() != Some(&why);
        is_new.then(|| Event::warning("ResizeError", resize::summary(pod, "error", Some(&why))))
    }
}
