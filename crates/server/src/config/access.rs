//! `--cors` and `--host-whitelist`: which requests of web pages are served.

use stentor_transport::{BrowserRules, HostCheck};

use super::Config;
use super::error::{ConfigError, usage};
use super::values::{Values, list};

/// Stands for every origin or host.
const ANY: &str = "*";

pub(super) fn browser_rules(
    values: &Values,
    has_client_certificates: bool,
    warnings: &mut Vec<String>,
) -> Result<BrowserRules, ConfigError> {
    let named = |flag| list(values.text(flag)).filter(|name| *name != ANY);
    let has_any = |flag| list(values.text(flag)).any(|name| name == ANY);
    for flag in ["cors", "host-whitelist"]
        .into_iter()
        .filter(|flag| has_any(flag))
    {
        warnings.push(format!(
            "--{flag}={ANY} lets any web page use this server through the browser of a visitor who can reach it: list \
             the names that you need instead"
        ));
    }
    let origins = named("cors").map(|text| {
        BrowserRules::parse_origin(text).ok_or_else(|| {
            usage!("--cors: {text} is not an origin: write it as http://HOST or http://HOST:PORT")
        })
    });
    let mut hosts: Vec<_> = named("host-whitelist").map(str::to_owned).collect();
    let host_check = match has_any("host-whitelist") {
        true => HostCheck::Nobody,
        false if hosts.is_empty() => HostCheck::Browsers,
        // etcd applies the list to programs too.
        false => HostCheck::Everybody,
    };
    let advertised = values.urls("advertise-client-urls")?;
    hosts.extend(
        advertised
            .iter()
            .filter(|url| url.socket().is_none())
            .map(|url| url.host().to_owned()),
    );
    Ok(BrowserRules {
        origins: origins.collect::<Result<_, _>>()?,
        allows_any_origin: has_any("cors"),
        has_client_certificates,
        hosts,
        host_check,
    })
}

impl Config {
    /// Returns the rules for `--listen-metrics-urls`, where programs may always use any host name.
    pub(crate) fn metrics_browser_rules(&self) -> BrowserRules {
        let host_check = match self.browser_rules.host_check {
            HostCheck::Everybody => HostCheck::Browsers,
            check => check,
        };
        BrowserRules {
            host_check,
            ..self.browser_rules.clone()
        }
    }
}
