//! Makes a timeline as short as it can be while it still shows a violation.

use crate::run::replay;
use crate::timeline::{Event, Step, Timeline};

/// The gaps between events that are tried in place of a longer one.
const GAPS_S: [u64; 4] = [1, 10, 60, 3600];

/// Returns a timeline from which no event can be dropped without losing the violation `name`.
pub fn shrink(mut timeline: Timeline, name: &str) -> Timeline {
    let violates = |timeline: &Timeline| replay(timeline.clone(), Some(name)).find(name).is_some();
    let report = replay(timeline.clone(), Some(name));
    let at_s = report.find(name).expect("the timeline shows the violation").at_s;
    if timeline.steps.last().is_some_and(|step| step.at_s > at_s) {
        timeline.steps.retain(|step| step.at_s <= at_s);
        timeline.steps.push(Step { at_s, event: Event::Wait });
    }
    let mut is_simpler = true;
    while is_simpler {
        is_simpler = drop_events(&mut timeline, violates);
        is_simpler |= drop_fields(&mut timeline, violates);
        is_simpler |= shorten_gaps(&mut timeline, violates);
    }
    timeline
}

/// Drops runs of events, first long ones and then single events. Returns whether any has gone.
fn drop_events(timeline: &mut Timeline, violates: impl Fn(&Timeline) -> bool) -> bool {
    let count_before = timeline.steps.len();
    let mut length = count_before.next_power_of_two() / 2;
    while length > 0 {
        let mut end = timeline.steps.len();
        while end > 0 {
            let start = end.saturating_sub(length);
            let mut candidate = timeline.clone();
            candidate.steps.drain(start..end);
            if violates(&candidate) {
                *timeline = candidate;
            }
            end = start;
        }
        length /= 2;
    }
    timeline.steps.len() < count_before
}

/// Drops the fields of requests, and the optional part of the setup.
fn drop_fields(timeline: &mut Timeline, violates: impl Fn(&Timeline) -> bool) -> bool {
    let before = timeline.clone();
    let mut candidate = timeline.clone();
    if candidate.setup.auto_approve_max_slots.take().is_some() && violates(&candidate) {
        *timeline = candidate;
    }
    for (index, step) in before.steps.iter().enumerate() {
        let Event::Request { body, .. } = &step.event else { continue };
        for field in body.as_object().into_iter().flatten().map(|(field, _)| field).filter(|field| *field != "start") {
            let mut candidate = timeline.clone();
            if let Event::Request { body, .. } = &mut candidate.steps[index].event {
                body.as_object_mut().expect("a body is an object").remove(field);
            }
            if violates(&candidate) {
                *timeline = candidate;
            }
        }
    }
    *timeline != before
}

/// Moves each event, with all later ones, closer to the event before it.
fn shorten_gaps(timeline: &mut Timeline, violates: impl Fn(&Timeline) -> bool) -> bool {
    let before = timeline.clone();
    for index in 0..timeline.steps.len() {
        let previous_s = if index == 0 { 60 } else { timeline.steps[index - 1].at_s };
        let gap_s = timeline.steps[index].at_s.saturating_sub(previous_s);
        // A gap of a few seconds is easy to read, and often matters.
        for shorter_s in GAPS_S.into_iter().filter(|shorter_s| *shorter_s < gap_s && gap_s > 60) {
            let mut candidate = timeline.clone();
            for step in &mut candidate.steps[index..] {
                step.at_s -= gap_s - shorter_s;
            }
            if violates(&candidate) {
                *timeline = candidate;
                break;
            }
        }
    }
    *timeline != before
}
