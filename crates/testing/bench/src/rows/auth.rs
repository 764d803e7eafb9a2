//! Cost of authentication: permission checks, and logins beside other clients.

use anyhow::Result;
use bytes::Bytes;
use stentor_proto::etcdserverpb::AuthenticateRequest;

use super::{Size, fill};
use crate::figures::{Figures, Unit, median};
use crate::load::clients::{Clients, Pace, Until};
use crate::load::connection::Protocol;
use crate::load::keys::{Keys, after_prefix};
use crate::load::users::{Administrator, PASSWORD};
use crate::load::work::{VALUE_SIZE, Work};
use crate::target::Target;

pub(super) const PUT_RATIO: &str = "server CPU per put, with permissions / without";
pub(super) const GET_RATIO: &str = "server CPU per get, with permissions / without";
pub(super) const LOGIN_RATIO: &str = "put p99, logins / without";

/// Measures puts and gets without authentication and on behalf of a user, in turns.
pub(super) async fn permissions(target: &Target, size: Size) -> Result<Figures> {
    let administrator = Administrator::create(target.endpoint()).await?;
    let granted = size.or_tiny(100, 5);
    // One of the permissions covers the measured keys.
    let prefixes =
        (0..granted).map(|n| Bytes::from(if n == granted / 2 { "auth/".into() } else { format!("{n:03}/") }));
    administrator.add_role("app", prefixes.map(|prefix| (prefix.clone(), after_prefix(&prefix)))).await?;
    for n in 0..size.pick(5, 20, 1_000) {
        administrator.add_user(&format!("user{n}"), (n == 0).then_some(PASSWORD), "app").await?;
    }
    let keys = Keys::new("auth/", size.pick(100, 10_000, 100_000));
    fill(target, size, &keys).await?;
    let clients = Clients::connect(target.endpoints(), size.or_tiny(100, 5)).await?;
    let cost = async |work: &Work| {
        let (done, used) = target.measure(clients.run(work, Until::Elapsed(size.phase()))).await?;
        anyhow::Ok(used.per(done.calls))
    };
    let cost_as_user = async |work: &Work| {
        let cost = cost(&work.with_token(administrator.enable("user0").await?)).await?;
        administrator.disable().await?;
        anyhow::Ok(cost)
    };
    let mut kinds = [
        ("put", PUT_RATIO, Work::random_puts(&keys, VALUE_SIZE), Vec::new()),
        ("get", GET_RATIO, Work::gets(&keys, false), Vec::new()),
    ];
    for round in 0..size.pick(1, 2, 10) {
        for (_, _, work, costs) in &mut kinds {
            // The order changes, since a later measurement finds more revisions.
            costs.push(if round % 2 == 0 {
                (cost_as_user(work).await?, cost(work).await?)
            } else {
                let without = cost(work).await?;
                (cost_as_user(work).await?, without)
            });
        }
    }
    let mut figures = Figures::default();
    for (call, ratio, _, costs) in kinds {
        figures.push(ratio, Unit::Ratio, median(costs.iter().map(|(with, without)| with / without)));
        figures.push(format!("server CPU per {call}"), Unit::Micros, median(costs.iter().map(|(with, _)| *with)));
    }
    Ok(figures)
}

/// Measures puts at a fixed rate, first undisturbed, then while many clients log in at the same time.
pub(super) async fn logins(target: &Target, size: Size) -> Result<Figures> {
    let users = size.pick(2, 5, 50);
    let administrator = Administrator::create(target.endpoint()).await?;
    for n in 0..users {
        administrator.add_user(&format!("user{n}"), Some(PASSWORD), "root").await?;
    }
    let puts =
        Work::random_puts(&Keys::new("auth/", 1_000), VALUE_SIZE).with_token(administrator.enable("root").await?);
    let writers = Clients::connect(target.endpoints(), 16).await?;
    let pace = Pace::Open(size.or_tiny(500.0, 200.0));
    writers.start(&puts, pace, Until::Elapsed(size.warm_up())).await?;
    let without = writers.start(&puts, pace, Until::Elapsed(size.long_phase(10))).await?.all_right()?;

    let count: usize = size.pick(4, 50, 10_000);
    let clients = Clients::connect_with(target.endpoints(), count, count.div_ceil(100), Protocol::Grpc).await?;
    let login = Work::new("Auth/Authenticate", move |turn| AuthenticateRequest {
        name: format!("user{}", turn.number % users),
        password: PASSWORD.to_owned(),
    });
    let logins = async { clients.start(&login, Pace::Closed, Until::Count(count as u64)).await };
    let ((with, logins), used) = target.measure(writers.during(&puts, pace, logins)).await?;

    let mut figures = Figures::default();
    figures.ratio(LOGIN_RATIO, with.latency.micros(99.0), without.latency.micros(99.0));
    figures.percentiles("put, without", &without.latency);
    figures.percentiles("put, logins", &with.latency);
    figures.push("logins per second", Unit::PerSecond, logins.rate());
    figures.push("puts refused", Unit::Count, with.refused as f64);
    figures.usage(&used);
    figures.answers(&logins);
    Ok(figures)
}
