//! Checks each watch of the client library: where it starts, its events, and why it ends.

use std::time::Duration;

use stentor_checks::lineages::Lineages;
use stentor_checks::watch::WatchChecker;
use stentor_client::ErrorKind;

use crate::watcher::{End, Item, WatchRecord};

/// Events of a run that justify the end of a watch.
#[derive(Debug, Default)]
pub(crate) struct Disruptions {
    /// Start and end of each fault.
    pub(crate) faults: Vec<(Duration, Duration)>,
    /// Time at which the operator first began another lineage.
    pub(crate) restored_at: Option<Duration>,
}

/// Effects may last this long after the end of a fault: a connection that lost data is detected by pings.
const FAULT_EFFECT_TIME: Duration = Duration::from_secs(20);

impl Disruptions {
    fn has_fault_between(&self, from: Duration, to: Duration) -> bool {
        self.faults
            .iter()
            .any(|(begun, ended)| *begun <= to && from <= *ended + FAULT_EFFECT_TIME)
    }
}

/// Checks a watch.
///
/// # Errors
/// Description of the first violation.
pub(crate) fn check(
    record: &WatchRecord,
    lineages: &Lineages,
    disruptions: &Disruptions,
) -> Result<(), String> {
    let Some((position, confirmed_revision)) = record.created else {
        return check_end(record, lineages, disruptions, None);
    };

    let start = match (record.options.start.first(), position) {
        (None, Some(after)) if after < record.requested_revision => {
            return Err(format!(
                "starts after revision {after}, although revision {} was known before the request",
                record.requested_revision
            ));
        }
        (None, Some(after)) if after > confirmed_revision => {
            return Err(format!(
                "starts after revision {after}, but the log was only at {confirmed_revision}"
            ));
        }
        (None, Some(after)) => after + 1,
        (None, None) => return Err("has no start position".to_owned()),
        (Some(first), _) => first,
    };

    if lineages.of(start).skip_over_watcher(start).is_some() && !record.items.is_empty() {
        return Err(format!("is served from the skipped revision {start}"));
    }

    let selection = &record.options.selection;
    let mut checker =
        WatchChecker::new(selection.due(lineages.of(start), start), selection.prev_kv);
    for item in &record.items {
        match item {
            Item::Events(batch) => checker.check_batch(batch)?,
            Item::Progress(revision) => {
                checker.check_progress(*revision, "a progress notification")?
            }
        }
    }
    checker.check_progress(record.position.unwrap_or_default(), "the position")?;

    if let Some(position) = record.position
        && lineages.number(position) > lineages.number(start)
    {
        return Err(format!(
            "has continued at revision {position}, in another lineage, without an error"
        ));
    }
    check_end(record, lineages, disruptions, Some(start))
}

/// Returns the first revision of a watch. `None` if it was never confirmed.
pub(crate) fn start(record: &WatchRecord) -> Option<i64> {
    let (position, _) = record.created?;
    record
        .options
        .start
        .first()
        .or(position.map(|after| after + 1))
}

fn check_end(
    record: &WatchRecord,
    lineages: &Lineages,
    disruptions: &Disruptions,
    start: Option<i64>,
) -> Result<(), String> {
    let Some((
        End::Error {
            kind,
            compact_revision,
            text,
        },
        at,
    )) = &record.end
    else {
        return match &record.end {
            Some((End::Silent, _)) => Err("ended without an error".to_owned()),
            _ => Ok(()),
        };
    };

    let is_justified = match kind {
        ErrorKind::Compacted => {
            let first = record
                .options
                .start
                .first()
                .or(start)
                .unwrap_or(record.requested_revision + 1);
            let cursor = record
                .position
                .map_or(first, |position| first.max(position + 1));

            // A relay cancels the watchers of a lineage that has ended without knowing where the next one begins.
            let has_ended = lineages.number(cursor) + 1 < lineages.logs().len();
            compact_revision.is_some_and(|compacted| {
                let at = compacted.get();
                let log = lineages.of(at);
                let is_real = has_ended
                    || log.may_have_compacted_at(at)
                    || log.skip_over_watcher(cursor) == Some(at);
                is_real && cursor < at
            })
        }
        ErrorKind::HistoryReset => disruptions
            .restored_at
            .is_some_and(|restored| restored <= *at),
        ErrorKind::Unavailable => {
            start.is_none() && disruptions.has_fault_between(record.requested_at, *at)
        }
        _ => false,
    };

    if is_justified {
        Ok(())
    } else {
        Err(format!(
            "ended without a valid reason at position {:?}: {kind:?}, {text}",
            record.position
        ))
    }
}

#[cfg(test)]
#[path = "check_tests.rs"]
mod tests;
