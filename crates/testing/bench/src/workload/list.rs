//! Lists of all keys: the first one after a restart, and repeated ones while a few keys change.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;

use super::{Options, fill, median, quiet};
use crate::clients::{Clients, Load, Pace, Work};
use crate::figures::{Figures, Unit, micros_each};
use crate::goals::{Goal, Threshold};
use crate::schedule::Until;
use crate::target::Target;
use crate::wire::Keys;
use crate::work::{Paginate, Puts};

const FIRST: &str = "server CPU per key, first list after a restart";
const REPEATED: &str = "server CPU per key, repeated lists";

pub(super) const GOALS: [Goal; 2] =
    [Goal::new(REPEATED, Threshold::TimesAtMost(1.0 / 15.0)), Goal::new(FIRST, Threshold::TimesAtMost(0.25))];

/// Number of keys for each key that changes between two lists.
const CHANGED: u64 = 1_000;

/// Time after which etcd has committed all writes. Versions 3.5.0 to 3.5.2 lose others when they are killed.
const ETCD_COMMIT: Duration = Duration::from_millis(300);

/// Lists all keys in one response, again and again.
pub(super) async fn run(target: &mut Target, options: &Options) -> Result<Figures> {
    let keys = Keys::new("list/", options.keys.unwrap_or(options.each(500, 50_000, 100_000, 300_000)), 32);
    fill(target, options, &keys).await?;
    if target.restarts() {
        tokio::time::sleep(ETCD_COMMIT).await;
        target.restart()?;
        quiet(target, options.rest()).await?;
    }
    let clients = Clients::connect(slice::from_ref(target.endpoint()), 8, 1).await?;
    let load = |work: &Arc<dyn Work>, clients, count| {
        let work = Arc::clone(work);
        Load { work, clients, pace: Pace::Closed, until: Until::Count(count), record: false }
    };
    let lists: Arc<dyn Work> = Arc::new(Paginate::new(keys.clone(), u64::MAX));
    let puts: Arc<dyn Work> = Arc::new(Puts::random(keys.clone(), options.value_size())?);
    let mut costs = Vec::new();
    let total = target.meter()?;
    for _ in 0..options.each(2, 6, 11, 21) {
        let meter = target.meter()?;
        clients.run(load(&lists, 1, 1)).await?.all_right()?;
        costs.push(micros_each(meter.read()?.server, keys.count()));
        clients.run(load(&puts, clients.count(), (keys.count() / CHANGED).max(1))).await?.all_right()?;
    }
    let used = total.read()?;
    let mut figures = Figures::default();
    figures.push(FIRST, Unit::Micros, costs.remove(0));
    figures.push("answers", Unit::Count, costs.len() as f64 + 1.0);
    figures.push(REPEATED, Unit::Micros, median(costs));
    figures.push("keys", Unit::Count, keys.count() as f64);
    figures.server(target, &used)?;
    figures.own(&used);
    Ok(figures)
}
