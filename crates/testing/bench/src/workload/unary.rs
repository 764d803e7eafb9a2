//! Unary calls.

use std::sync::Arc;

use anyhow::{Result, ensure};

use super::{Options, fill, quiet};
use crate::clients::{Clients, Done, Load, PER_CONNECTION, Pace, Work};
use crate::endpoint::{Endpoint, Protocol};
use crate::figures::{Figures, Unit, micros_each};
use crate::goals::{Goal, Threshold};
use crate::schedule::Until;
use crate::target::{Target, Used};
use crate::wire::Keys;
use crate::work::{CompareAndSwap, Counts, Deletes, Gets, JsonPuts, Multi, Pages, Paginate, Puts, Streamed};

const THIRD: Threshold = Threshold::TimesAtMost(1.0 / 3.0);

pub(super) const PUT_1_GOALS: [Goal; 3] = [
    Goal::new("puts per second", Threshold::TimesAtLeast(1.7)),
    Goal::new("put p50", Threshold::TimesAtMost(0.75)),
    Goal::new("server CPU per put", THIRD),
];
pub(super) const PUT_100_GOALS: [Goal; 3] = [
    Goal::new("puts per second", Threshold::TimesAtLeast(2.2)),
    Goal::new("put p99", Threshold::TimesAtMost(0.35)),
    Goal::new("server CPU per put", THIRD),
];
/// Goal for puts in other situations.
pub(super) const PUT_GOALS: [Goal; 1] = [Goal::new("server CPU per put", Threshold::TimesAtMost(0.5))];
/// Goal for gets in other situations.
pub(super) const GET_DEPLOYED_GOALS: [Goal; 1] = [Goal::new("server CPU per get", Threshold::TimesAtMost(0.5))];
pub(super) const GET_GOALS: [Goal; 2] =
    [Goal::new("server CPU per get", THIRD), Goal::new("gets per second", Threshold::TimesAtLeast(1.5))];
pub(super) const PAGE_GOALS: [Goal; 1] = [Goal::new("pages per second", Threshold::TimesAtLeast(50.0))];
pub(super) const COUNT_GOALS: [Goal; 1] = [Goal::new("counts per second", Threshold::TimesAtLeast(1_000.0))];

/// A kind of call and its clients.
struct Calls<'a> {
    /// Name of the unit, for the figures.
    unit_name: &'a str,
    clients: usize,
    pace: Pace,
    warm_up: Option<Arc<dyn Work>>,
    work: Arc<dyn Work>,
    until: Until,
    protocol: Protocol,
}

impl<'a> Calls<'a> {
    /// Uses the same requests for warm-up and measurement.
    fn new(unit_name: &'a str, clients: usize, options: &Options, work: impl Work + 'static) -> Calls<'a> {
        let work: Arc<dyn Work> = Arc::new(work);
        Calls {
            unit_name,
            clients: options.clients.unwrap_or(clients).max(1),
            pace: options.pace(),
            warm_up: Some(Arc::clone(&work)),
            work,
            until: Until::Elapsed(options.phase()),
            protocol: Protocol::Grpc,
        }
    }

    async fn measure(&self, target: &Target, options: &Options) -> Result<(Done, Used)> {
        let per_connection = options.per_connection.unwrap_or(PER_CONNECTION);
        let endpoint = |endpoint: &Endpoint| Endpoint { protocol: self.protocol, ..endpoint.clone() };
        let endpoints: Vec<Endpoint> = target.endpoints().iter().map(endpoint).collect();
        let clients = Clients::connect(&endpoints, self.clients, per_connection).await?;
        let load = Load {
            work: Arc::clone(&self.work),
            clients: self.clients,
            pace: self.pace,
            until: self.until.clone(),
            record: false,
        };
        if let Some(work) = &self.warm_up {
            let until = Until::Elapsed(options.warm_up());
            clients.run(Load { work: Arc::clone(work), pace: Pace::Closed, until, ..load.clone() }).await?;
        }
        let meter = target.meter()?;
        let done = clients.run(load).await?;
        Ok((done, meter.read()?))
    }

    async fn figures(&self, target: &Target, options: &Options) -> Result<Figures> {
        let unit_name = self.unit_name;
        let (done, used) = self.measure(target, options).await?;
        let mut figures = Figures::default();
        figures.push(format!("{unit_name}s per second"), Unit::PerSecond, done.rate());
        figures.percentiles(unit_name, &done.latency);
        figures.push(format!("server CPU per {unit_name}"), Unit::Micros, micros_each(used.server, done.calls));
        if done.pairs > done.calls {
            figures.push("keys per second", Unit::PerSecond, done.pairs as f64 / done.elapsed.as_secs_f64());
        }
        if let Pace::Open(rate) = self.pace {
            figures.push("rate asked for", Unit::PerSecond, rate);
            figures.push("sent late p99", Unit::Micros, done.late.percentile(99.0) as f64 / 1e3);
        }
        figures.server(target, &used)?;
        figures.own(&used);
        figures.answers(&done);
        Ok(figures)
    }
}

fn put_keys(options: &Options) -> Keys {
    Keys::new("put/", options.keys.unwrap_or(options.each(100, 100_000, 100_000, 1_000_000)), 32)
}

/// Puts of random keys.
pub(super) async fn put(target: &Target, options: &Options, clients: usize) -> Result<Figures> {
    let work = Puts::random(put_keys(options), options.value_size())?;
    Calls::new("put", clients, options, work).figures(target, options).await
}

/// Puts by clients with a connection each.
pub(super) async fn put_connections(target: &Target, options: &Options) -> Result<Figures> {
    let options = Options { per_connection: options.per_connection.or(Some(1)), ..options.clone() };
    put(target, &options, options.pick(20, 1_000, 1_000)).await
}

/// Puts through the JSON gateway. HTTP/1.1 needs a connection for each client.
pub(super) async fn put_gateway(target: &Target, options: &Options) -> Result<Figures> {
    let options = Options { per_connection: Some(1), ..options.clone() };
    let work = JsonPuts::random(put_keys(&options), options.value_size())?;
    let calls = Calls { protocol: Protocol::Json, ..Calls::new("put", options.pick(5, 100, 100), &options, work) };
    calls.figures(target, &options).await
}

/// Puts at a fixed rate.
pub(super) async fn put_open(target: &Target, options: &Options) -> Result<Figures> {
    let rate = options.rate.unwrap_or(options.pick(200.0, 2_000.0, 2_000.0));
    put(target, &Options { rate: Some(rate), ..options.clone() }, 100).await
}

/// Gets of random existing keys.
pub(super) async fn get(target: &Target, options: &Options, serializable: bool) -> Result<Figures> {
    let keys = Keys::new("get/", options.keys.unwrap_or(options.each(200, 20_000, 100_000, 1_000_000)), 32);
    fill(target, options, &keys).await?;
    let work = Gets::new(&keys, serializable)?;
    Calls::new("get", options.pick(5, 100, 100), options, work).figures(target, options).await
}

/// Gets at a fixed rate.
pub(super) async fn get_open(target: &Target, options: &Options) -> Result<Figures> {
    let rate = options.rate.unwrap_or(options.pick(200.0, 5_000.0, 5_000.0));
    get(target, &Options { rate: Some(rate), ..options.clone() }, false).await
}

/// Prepares keys for reads of many.
async fn many(target: &Target, options: &Options) -> Result<Keys> {
    let keys = Keys::new("many/", options.keys.unwrap_or(options.each(1_500, 100_000, 100_000, 1_000_000)), 32);
    fill(target, options, &keys).await?;
    Ok(keys)
}

/// Pages that start at random keys.
pub(super) async fn page(target: &Target, options: &Options) -> Result<Figures> {
    let keys = many(target, options).await?;
    let work = Pages::new(&keys, options.batch.unwrap_or(1_000))?;
    Calls::new("page", 1, options, work).figures(target, options).await
}

/// Counts of all keys.
pub(super) async fn count(target: &Target, options: &Options) -> Result<Figures> {
    let work = Counts::new(&many(target, options).await?);
    Calls::new("count", 1, options, work).figures(target, options).await
}

/// Reads all keys, page by page.
pub(super) async fn paginate(target: &Target, options: &Options) -> Result<Figures> {
    let work = Paginate::new(many(target, options).await?, options.batch.unwrap_or(1_000));
    Calls::new("list", 1, options, work).figures(target, options).await
}

/// Reads all keys in a single streamed response.
pub(super) async fn range_stream(target: &Target, options: &Options) -> Result<Figures> {
    let work = Streamed::new(&many(target, options).await?);
    Calls::new("list", 1, options, work).figures(target, options).await
}

/// Transactions that update a key if it is unchanged.
pub(super) async fn compare_and_swap(target: &Target, options: &Options) -> Result<Figures> {
    ensure!(
        options.rate.is_none(),
        "compare-and-swap doesn't support --rate, because each request depends on the previous response"
    );
    let clients = options.clients.unwrap_or(options.pick(5, 100, 100)).max(1);
    let work = CompareAndSwap::new("swap/", clients, options.value_size())?;
    Calls::new("swap", clients, options, work).figures(target, options).await
}

/// Transactions of several puts.
pub(super) async fn multi(target: &Target, options: &Options) -> Result<Figures> {
    let keys = Keys::new("multi/", options.keys.unwrap_or(options.each(200, 100_000, 100_000, 1_000_000)), 32);
    let puts = usize::try_from(options.batch.unwrap_or(10))?;
    let work = Multi::new(&keys, puts, options.value_size())?;
    let mut figures =
        Calls::new("transaction", options.pick(5, 100, 100), options, work).figures(target, options).await?;
    let puts_per_second = figures.get("transactions per second").unwrap_or_default() * puts as f64;
    figures.push("puts per second", Unit::PerSecond, puts_per_second);
    Ok(figures)
}

/// Deletes of existing keys.
pub(super) async fn delete(target: &Target, options: &Options) -> Result<Figures> {
    let count = options.keys.unwrap_or(options.each(200, 20_000, 20_000, 100_000));
    let [warm, keys] = ["warm/", "delete/"].map(|prefix| Keys::new(prefix, count, 32));
    fill(target, options, &keys).await?;
    let warm_up: Arc<dyn Work> = Arc::new(Deletes::new(&warm)?);
    let work = Deletes::new(&keys)?;
    let calls = Calls::new("delete", options.pick(5, 100, 100), options, work);
    // Ignore the results of the warm-up: it deletes keys that don't exist.
    let calls = Calls { warm_up: Some(warm_up), until: Until::Count(count), ..calls };
    calls.figures(target, options).await
}

/// Rate and latency of puts by number of clients.
pub(super) async fn put_scale(target: &Target, options: &Options) -> Result<Figures> {
    let keys = put_keys(options);
    scale(target, options, "put", || Ok(Arc::new(Puts::random(keys.clone(), options.value_size())?))).await
}

/// Rate and latency of linearizable gets by number of clients.
pub(super) async fn get_scale(target: &Target, options: &Options) -> Result<Figures> {
    let keys = Keys::new("get/", options.keys.unwrap_or(options.each(200, 20_000, 100_000, 1_000_000)), 32);
    fill(target, options, &keys).await?;
    scale(target, options, "get", || Ok(Arc::new(Gets::new(&keys, false)?))).await
}

/// Returns client numbers from 1 to 8,000, or to the chosen one.
fn steps(options: &Options) -> Vec<usize> {
    let most = options.clients.unwrap_or(options.pick(4, 1_000, 8_000)).max(1);
    let mut steps: Vec<usize> = [1, 10, 100, 1_000].into_iter().filter(|step| *step < most).collect();
    steps.push(most);
    steps
}

async fn scale(
    target: &Target,
    options: &Options,
    unit_name: &str,
    work: impl Fn() -> Result<Arc<dyn Work>>,
) -> Result<Figures> {
    let mut figures = Figures::default();
    let mut sum = Done::default();
    for clients in steps(options) {
        let work = work()?;
        let (warm_up, until) = (Some(Arc::clone(&work)), Until::Elapsed(options.phase()));
        let (pace, protocol) = (Pace::Closed, Protocol::Grpc);
        let calls = Calls { unit_name, clients, pace, warm_up, work, until, protocol };
        // Wait for background work of the previous step.
        quiet(target, options.rest()).await?;
        let (done, used) = calls.measure(target, options).await?;
        let mut point = |curve: &str, unit, value| figures.point(curve, "clients", clients, unit, value);
        point(&format!("{unit_name}s per second"), Unit::PerSecond, done.rate());
        point(&format!("{unit_name} p50"), Unit::Micros, done.latency.percentile(50.0) as f64 / 1e3);
        point(&format!("{unit_name} p99"), Unit::Micros, done.latency.percentile(99.0) as f64 / 1e3);
        point(&format!("server CPU per {unit_name}"), Unit::Micros, micros_each(used.server, done.calls));
        figures.push(format!("refused, {clients} clients"), Unit::Count, done.refused as f64);
        figures.push(format!("generator CPUs, {clients} clients"), Unit::Share, used.own_share());
        sum.calls += done.calls;
        sum.wrong += done.wrong;
        sum.refused += done.refused;
    }
    figures.push("server RSS", Unit::Bytes, target.resident()? as f64);
    figures.answers(&sum);
    Ok(figures)
}

#[cfg(test)]
mod tests {
    use super::super::Size;
    use super::*;

    #[test]
    fn client_steps_grow_to_the_maximum() {
        let of = |clients, size| steps(&Options { clients, ..Options::of(size) });
        assert_eq!(of(None, Size::Full), [1, 10, 100, 1_000, 8_000]);
        assert_eq!(of(Some(100), Size::Full), [1, 10, 100]);
        assert_eq!(of(Some(0), Size::Tiny), [1]);
    }
}
