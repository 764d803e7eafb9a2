//! Checks everything that a client has received against the guarantees of a watch.
//!
//! docs/development/watch-tests.md defines the numbers. W10 and W12 have tests by example, in `create.rs` and `delivery.rs`.

use crate::model::Model;
use crate::transcript::{Item, Watched, positions, revision_of};

/// Checks every guarantee for a watcher. The store was compacted at `compacted`. `settled`: the store is idle, and
/// every stream was read to its end.
pub(crate) fn check(model: &Model, watched: &Watched, compacted: i64, settled: bool) -> Result<(), String> {
    let results = [
        ("W1 ordered", ordered(model, watched)),
        ("W2 unique", unique(model, watched)),
        ("W3 reliable", reliable(model, watched)),
        ("W4 atomic", atomic(watched)),
        ("W5 resumable", resumable(model, watched)),
        ("W6 bookmarkable", bookmarkable(model, watched)),
        ("W7 filterable", filterable(model, watched)),
        ("W8 previous value", previous_values(model, watched)),
        ("W9 compaction is reported", compaction_is_reported(model, watched, compacted, settled)),
        ("W11 nothing from before the start revision", starts_at_its_revision(watched)),
    ];
    for (name, result) in results {
        result.map_err(|error| format!("{name}: {error}"))?;
    }
    Ok(())
}

/// W1: events arrive in ascending order of revision, and within a revision in the order of its changes.
fn ordered(model: &Model, watched: &Watched) -> Result<(), String> {
    let positions = positions(watched, model)?;
    match positions.windows(2).find(|pair| pair[0] > pair[1]) {
        Some(pair) => Err(format!("change {} arrived after change {}", pair[1], pair[0])),
        None => Ok(()),
    }
}

/// W2: a watcher receives each event once.
fn unique(model: &Model, watched: &Watched) -> Result<(), String> {
    let mut positions = positions(watched, model)?;
    positions.sort_unstable();
    match positions.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(format!("change {} arrived twice", pair[0])),
        None => Ok(()),
    }
}

/// W3: every matching event between the start revision and any delivered revision was delivered.
fn reliable(model: &Model, watched: &Watched) -> Result<(), String> {
    let Some(last) = watched.last_revision() else { return Ok(()) };
    let received = positions(watched, model)?;
    match watched.due(model, last).iter().find(|position| !received.contains(position)) {
        Some(&missing) => Err(format!("revision {last} was delivered, but not {:?}", model.changes[missing])),
        None => Ok(()),
    }
}

/// W4: all events of a revision arrive in one response, or in consecutive fragments.
fn atomic(watched: &Watched) -> Result<(), String> {
    let mut before: Option<(i64, usize, bool)> = None;
    for item in &watched.items {
        let Item::Events { events, fragment, response, .. } = item else {
            if before.is_some_and(|(_, _, has_more)| has_more) {
                return Err(format!("{item:?} arrived between fragments"));
            }
            continue;
        };
        if *fragment && !watched.request.fragment {
            return Err("a fragment that was not requested".into());
        }
        let (Some(first), Some(last)) = (events.first(), events.last()) else {
            return Err("a response without events".into());
        };
        if let Some((revision, previous_response, has_more)) = before {
            if has_more && *response != previous_response + 1 {
                return Err(format!("{} responses between fragments", response - previous_response - 1));
            }
            if !has_more && revision == revision_of(first) {
                return Err(format!("revision {revision} is in two responses"));
            }
        }
        before = Some((revision_of(last), *response, *fragment));
    }
    match before {
        Some((revision, _, true)) => Err(format!("the last fragment of revision {revision} is missing")),
        _ => Ok(()),
    }
}

/// W5: watching again from the last received revision + 1 continues as if the stream had never ended.
fn resumable(model: &Model, watched: &Watched) -> Result<(), String> {
    let Some(at) = watched.items.iter().position(|item| matches!(item, Item::Resumed { .. })) else { return Ok(()) };
    // The events before the interruption are in order, and so is the whole sequence.
    let before = Watched { items: watched.items[..at].to_vec(), ..watched.clone() };
    for part in [&before, watched] {
        ordered(model, part)?;
        unique(model, part)?;
        reliable(model, part)?;
    }
    for item in &watched.items[at..] {
        if let (Item::Resumed { from }, Some(last)) = (item, before.last_revision())
            && *from <= last
        {
            return Err(format!("resumed from {from}, after {last} was received"));
        }
    }
    Ok(())
}

/// W6: a progress notification at revision R means that every matching event up to R was delivered. It never reports a
/// revision that the store has not reached, or one below a delivered event.
fn bookmarkable(model: &Model, watched: &Watched) -> Result<(), String> {
    for (at, item) in watched.items.iter().enumerate() {
        let Item::Progress { header, store_at } = item else { continue };
        if header > store_at {
            return Err(format!("progress at {header} while the store is at {store_at}"));
        }
        let so_far = Watched { items: watched.items[..at].to_vec(), ..watched.clone() };
        if let Some(last) = so_far.last_revision().filter(|last| header < last) {
            return Err(format!("progress at {header} after an event at {last}"));
        }
        let due = watched.due(model, *header).len();
        let received = so_far.events().filter(|event| revision_of(event) <= *header).count();
        if received != due {
            return Err(format!("progress at {header} after {received} of {due} events"));
        }
    }
    Ok(())
}

/// W7: filters remove events and change nothing else.
fn filterable(model: &Model, watched: &Watched) -> Result<(), String> {
    let filters = &watched.request.filters;
    if let Some(event) = watched.events().find(|event| filters.contains(&event.r#type)) {
        return Err(format!("{event:?} should be filtered out"));
    }
    let Some(last) = watched.last_revision() else { return Ok(()) };
    let mut unfiltered = watched.clone();
    unfiltered.request.filters.clear();
    let all = unfiltered.due(model, last).into_iter().map(|at| &model.changes[at]);
    let expected: Vec<_> = all.filter(|change| !filters.contains(&i32::from(change.delete))).collect();
    let received: Vec<_> = watched.events().collect();
    let is_same = expected.len() == received.len() && expected.iter().zip(&received).all(|(c, event)| c.is(event));
    if is_same { Ok(()) } else { Err(format!("{} events of {}", received.len(), expected.len())) }
}

/// W8: with `prev_kv`, every event except a creation carries the key's pair at `revision - 1`.
fn previous_values(model: &Model, watched: &Watched) -> Result<(), String> {
    for (event, position) in watched.events().zip(positions(watched, model)?) {
        let change = &model.changes[position];
        let has_prev_kv = watched.request.prev_kv && !change.is_creation();
        let expected = if has_prev_kv { change.before.as_ref() } else { None };
        if event.prev_kv.as_ref() != expected {
            return Err(format!("{event:?} should have the previous pair {expected:?}"));
        }
    }
    Ok(())
}

/// W9: a watcher that misses an event because of compaction is cancelled with the compacted revision, exactly once. A
/// watcher that is not cancelled has received everything.
fn compaction_is_reported(model: &Model, watched: &Watched, compacted: i64, settled: bool) -> Result<(), String> {
    let Some(at) = watched.items.iter().position(|item| matches!(item, Item::Cancelled { .. })) else {
        if !settled {
            return Ok(());
        }
        let (due, received) = (watched.due(model, model.revision()).len(), watched.events().count());
        return if received == due { Ok(()) } else { Err(format!("{received} of {due} events, but no cancellation")) };
    };
    if let Some(late) = watched.items.get(at + 1) {
        return Err(format!("{late:?} arrived after the cancellation"));
    }
    let Item::Cancelled { compacted: reported, reason } = &watched.items[at] else { unreachable!() };
    if *reported == 0 {
        return Ok(());
    }
    if *reported > compacted || !reason.is_empty() {
        return Err(format!("cancelled by compaction at {reported}, but it is at {compacted}; reason: {reason:?}"));
    }
    if watched.next() >= *reported {
        return Err(format!("cancelled by compaction at {reported}, but it needed only {}", watched.next()));
    }
    Ok(())
}

/// W11: a watcher gets neither events nor progress notifications below its start revision, and a header is never below
/// its events.
fn starts_at_its_revision(watched: &Watched) -> Result<(), String> {
    if let Some(event) = watched.events().find(|event| revision_of(event) < watched.start) {
        return Err(format!("{event:?} is below the start revision {}", watched.start));
    }
    // Start revision 0 means "after the revision in the created response", so a notification of that revision is
    // allowed.
    let least = if watched.request.start_revision == 0 { watched.start - 1 } else { watched.start };
    for item in &watched.items {
        match item {
            Item::Progress { header, .. } if *header < least => {
                return Err(format!("progress at {header}, below the start revision {}", watched.start));
            }
            Item::Events { header, events, .. } if events.iter().any(|event| revision_of(event) > *header) => {
                return Err(format!("the header is at {header}, below some of the events"));
            }
            _ => {}
        }
    }
    Ok(())
}
