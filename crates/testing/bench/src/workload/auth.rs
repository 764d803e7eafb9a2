//! Cost of authentication: permission checks, and logins beside other clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use http::HeaderValue;
use stentor_proto::etcdserverpb::AuthenticateRequest;

use super::{Options, fill, median};
use crate::clients::{Clients, Load, PER_CONNECTION, Pace, Work, WorkUnit};
use crate::figures::{Figures, Unit, micros_each};
use crate::goals::{Goal, Threshold};
use crate::scan::Answer;
use crate::schedule::Until;
use crate::target::Target;
use crate::users::{Administrator, PASSWORD};
use crate::wire::{Keys, after_prefix, framed};
use crate::work::{Gets, Puts};

const PUT_RATIO: &str = "server CPU per put, with permissions / without";
const GET_RATIO: &str = "server CPU per get, with permissions / without";
const LOGIN_RATIO: &str = "put p99, logins / without";

pub(super) const PERMISSION_GOALS: [Goal; 2] =
    [Goal::new(PUT_RATIO, Threshold::AtMost(1.02)), Goal::new(GET_RATIO, Threshold::AtMost(1.02))];
pub(super) const LOGIN_GOALS: [Goal; 1] = [Goal::new(LOGIN_RATIO, Threshold::AtMost(3.0))];

/// Work on behalf of a user.
struct Authorized {
    work: Arc<dyn Work>,
    token: HeaderValue,
}

impl Work for Authorized {
    fn method(&self) -> &'static str {
        self.work.method()
    }

    fn token(&self) -> Option<HeaderValue> {
        Some(self.token.clone())
    }

    fn request(&self, turn: WorkUnit) -> Bytes {
        self.work.request(turn)
    }

    fn is_right(&self, turn: WorkUnit, answer: &Answer) -> bool {
        self.work.is_right(turn, answer)
    }
}

/// Measures puts and gets without authentication and on behalf of a user, in turns.
pub(super) async fn permissions(target: &Target, options: &Options) -> Result<Figures> {
    let (users, granted) = (options.each(5, 20, 100, 1_000), options.pick(5, 100, 100));
    let administrator = Administrator::connect(target.endpoint()).await?;
    administrator.add_root().await?;
    administrator.add_role("app").await?;
    for n in 0..granted {
        // One of the permissions covers the measured keys.
        let key = if n == granted / 2 { "auth/".to_owned() } else { format!("{n:03}/") };
        administrator.grant("app", key.as_bytes(), after_prefix(key.as_bytes())).await?;
    }
    for n in 0..users {
        administrator.add_user(&format!("user{n}"), n == 0, "app").await?;
    }
    let keys = Keys::new("auth/", options.keys.unwrap_or(options.each(100, 10_000, 10_000, 100_000)), 32);
    fill(target, options, &keys).await?;
    let puts: Arc<dyn Work> = Arc::new(Puts::random(keys.clone(), options.value_size())?);
    let gets: Arc<dyn Work> = Arc::new(Gets::new(&keys, false)?);
    let count = options.clients.unwrap_or(options.pick(5, 100, 100));
    let clients = Clients::connect(target.endpoints(), count, PER_CONNECTION).await?;
    let cost = async |work: Arc<dyn Work>| {
        let load =
            Load { work, clients: count, pace: Pace::Closed, until: Until::Elapsed(options.phase()), record: false };
        let meter = target.meter()?;
        let done = clients.run(load).await?.all_right()?;
        anyhow::Ok((done.calls, micros_each(meter.read()?.server, done.calls)))
    };
    let (mut calls, mut ratios, mut costs) = (0, [Vec::new(), Vec::new()], [Vec::new(), Vec::new()]);
    let total = target.meter()?;
    for round in 0..options.each(1, 2, 6, 10) {
        for (n, work) in [&puts, &gets].into_iter().enumerate() {
            let (mut with, mut without) = (0.0, 0.0);
            // The order changes, since a later measurement finds more revisions.
            for has_user in [round % 2 == 0, round % 2 != 0] {
                let (done, each) = if has_user {
                    administrator.enable().await?;
                    let token = administrator.log_in("user0", PASSWORD).await?;
                    let cost = cost(Arc::new(Authorized { work: Arc::clone(work), token })).await?;
                    administrator.disable().await?;
                    cost
                } else {
                    cost(Arc::clone(work)).await?
                };
                calls += done;
                *(if has_user { &mut with } else { &mut without }) = each;
            }
            ratios[n].push(with / without);
            costs[n].push(with);
        }
    }
    let used = total.read()?;
    let ([put_ratio, get_ratio], [put_cost, get_cost]) = (ratios.map(median), costs.map(median));
    let mut figures = Figures::default();
    figures.push(PUT_RATIO, Unit::Share, put_ratio);
    figures.push(GET_RATIO, Unit::Share, get_ratio);
    figures.push("server CPU per put", Unit::Micros, put_cost);
    figures.push("server CPU per get", Unit::Micros, get_cost);
    figures.push("answers", Unit::Count, calls as f64);
    figures.push("wrong answers", Unit::Count, 0.0);
    figures.server(target, &used)?;
    figures.own(&used);
    Ok(figures)
}

/// Logins of many clients that share some users.
struct Logins {
    users: usize,
}

impl Work for Logins {
    fn method(&self) -> &'static str {
        "etcdserverpb.Auth/Authenticate"
    }

    fn request(&self, turn: WorkUnit) -> Bytes {
        let name = format!("user{}", turn.client % self.users);
        framed(&AuthenticateRequest { name, password: PASSWORD.to_owned() })
    }

    fn is_right(&self, _: WorkUnit, answer: &Answer) -> bool {
        answer.revision > 0
    }
}

/// Measures puts at a fixed rate, first undisturbed, then while many clients log in at the same time.
pub(super) async fn logins(target: &Target, options: &Options) -> Result<Figures> {
    let users = options.each(2, 5, 20, 50);
    let administrator = Administrator::connect(target.endpoint()).await?;
    administrator.add_root().await?;
    for n in 0..users {
        administrator.add_user(&format!("user{n}"), true, "root").await?;
    }
    administrator.enable().await?;
    let token = administrator.log_in("root", PASSWORD).await?;
    let keys = Keys::new("auth/", 1_000, 32);
    let work: Arc<dyn Work> = Arc::new(Authorized { work: Arc::new(Puts::random(keys, options.value_size())?), token });
    let writers = Clients::connect(target.endpoints(), 16, PER_CONNECTION).await?;
    let pace = Pace::Open(options.rate.unwrap_or(options.pick(200.0, 500.0, 500.0)));
    let puts = |until| Load { work: Arc::clone(&work), clients: 16, pace, until, record: false };
    writers.run(puts(Until::Elapsed(options.warm_up()))).await?;
    let without = writers.run(puts(Until::Elapsed(options.phase_or(Duration::from_secs(10))))).await?.all_right()?;

    let count = options.clients.unwrap_or(options.each(20, 50, 1_000, 10_000));
    let clients = Clients::connect(target.endpoints(), count, 100).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let meter = target.meter()?;
    let writing = writers.start(puts(Until::Stopped(Arc::clone(&stop))));
    let until = Until::Count(count as u64);
    let logins = Load { work: Arc::new(Logins { users }), clients: count, pace: Pace::Closed, until, record: false };
    let logins = clients.run(logins).await;
    stop.store(true, Ordering::Relaxed);
    let (with, logins, used) = (writing.await?, logins?, meter.read()?);

    let mut figures = Figures::default();
    let [before, during] = [&without, &with].map(|done| done.latency.percentile(99.0) as f64);
    figures.push(LOGIN_RATIO, Unit::Share, during / before.max(1.0));
    figures.percentiles("put, without", &without.latency);
    figures.percentiles("put, logins", &with.latency);
    figures.push("logins per second", Unit::PerSecond, logins.rate());
    figures.push("logins refused", Unit::Count, logins.refused as f64);
    figures.push("puts refused", Unit::Count, with.refused as f64);
    figures.server(target, &used)?;
    figures.own(&used);
    figures.answers(&logins);
    Ok(figures)
}
