//! `--cors` and `--host-whitelist`: which requests of web pages are served.

use stentor_transport::tls_config::TlsConfig;
use stentor_transport::{BrowserRules, HostCheck};

use super::Config;
use super::error::{ConfigError, usage};
use super::flags::{self, Flag, Text};
use super::values::Values;

/// Wildcard that matches every origin or host.
const ANY: &str = "*";

/// Builds the rules for the Origin and Host headers. The hosts of the advertised client URLs are always accepted.
pub(super) fn browser_rules(
    values: &Values,
    client_tls: Option<&TlsConfig>,
    warnings: &mut Vec<String>,
) -> Result<BrowserRules, ConfigError> {
    for flag in [flags::CORS, flags::HOST_WHITELIST] {
        if allows_any(values, flag) {
            warnings.push(format!(
                "--{flag}={ANY} lets any web page use this server through the browser of a visitor who can reach it: \
                 list the names that you need instead"
            ));
        }
    }

    let mut hosts: Vec<_> = listed_names(values, flags::HOST_WHITELIST)
        .map(str::to_owned)
        .collect();
    let host_check = match allows_any(values, flags::HOST_WHITELIST) {
        true => HostCheck::Nobody,
        false if hosts.is_empty() => HostCheck::Browsers,
        // As in etcd, an explicit list applies to all HTTP clients, not only to browsers.
        false => HostCheck::Everybody,
    };
    for url in values.urls(flags::ADVERTISE_CLIENT_URLS)? {
        if url.socket().is_none() {
            hosts.push(url.host().to_owned());
        }
    }

    let origins = listed_names(values, flags::CORS).map(parse_origin);
    Ok(BrowserRules {
        origins: origins.collect::<Result<_, _>>()?,
        allows_any_origin: allows_any(values, flags::CORS),
        has_client_certificates: client_tls.is_some_and(|tls| tls.trusted_ca.is_some()),
        hosts,
        host_check,
    })
}

fn allows_any(values: &Values, flag: Flag<Text>) -> bool {
    values.list(flag).any(|name| name == ANY)
}

/// Returns the items of a flag, without [`ANY`].
fn listed_names(values: &Values, flag: Flag<Text>) -> impl Iterator<Item = &str> {
    values.list(flag).filter(|name| *name != ANY)
}

fn parse_origin(text: &str) -> Result<String, ConfigError> {
    BrowserRules::parse_origin(text).ok_or_else(|| {
        usage!("--cors: {text} is not an origin: write it as http://HOST or http://HOST:PORT")
    })
}

impl Config {
    /// Returns the rules for `--listen-metrics-urls`, where clients other than browsers may always use any host name.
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
