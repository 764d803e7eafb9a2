//! Logins beside other clients.

use anyhow::Result;
use stentor_proto::etcdserverpb::AuthenticateRequest;

use super::Size;
use crate::figures::{Figures, Unit};
use crate::load::clients::{Clients, Pace, Until};
use crate::load::connection::Protocol;
use crate::load::keys::Keys;
use crate::load::users::{Administrator, PASSWORD};
use crate::load::work::{VALUE_SIZE, Work};
use crate::target::Target;

pub(super) const LOGIN_RATIO: &str = "put p99, logins / without";

/// Measures puts at a fixed rate, first undisturbed, then while many clients log in at the same time.
pub(super) async fn logins(target: &Target, size: Size) -> Result<Figures> {
    let users = size.pick(2, 5, 50);
    let administrator = Administrator::create(target.endpoint()).await?;
    for n in 0..users {
        administrator.add_user(&format!("user{n}"), "root").await?;
    }
    let token = administrator.enable("root").await?;

    let puts = Work::random_puts(&Keys::new("auth/", 1_000), VALUE_SIZE).with_token(token);
    let writers = Clients::connect(target.endpoints(), 16).await?;
    let pace = Pace::Open(size.or_tiny(500.0, 200.0));
    writers
        .start(&puts, pace, Until::Elapsed(size.warm_up()))
        .await?;
    let without = writers
        .start(&puts, pace, Until::Elapsed(size.long_phase(10)))
        .await?
        .all_right()?;

    let count: usize = size.pick(4, 50, 10_000);
    let clients = Clients::connect_with(
        target.endpoints(),
        count,
        count.div_ceil(100),
        Protocol::Grpc,
    )
    .await?;
    let login = Work::new("Auth/Authenticate", move |turn| AuthenticateRequest {
        name: format!("user{}", turn.number % users),
        password: PASSWORD.to_owned(),
    });

    let logins = async {
        clients
            .start(&login, Pace::Closed, Until::Count(count as u64))
            .await
    };
    let ((with, logins), used) = target.measure(writers.during(&puts, pace, logins)).await?;

    let mut figures = Figures::default();
    figures.ratio(
        LOGIN_RATIO,
        with.latency.micros(99.0),
        without.latency.micros(99.0),
    );
    figures.percentiles("put, without", &without.latency);
    figures.percentiles("put, logins", &with.latency);
    figures.push("logins per second", Unit::PerSecond, logins.rate());
    figures.push("puts refused", Unit::Count, with.refused as f64);
    figures.usage(&used);
    figures.responses(&logins);
    Ok(figures)
}
