//! Checks that a peer's address matches its certificate, so that a stolen certificate is useless on other hosts.
//! Applies to members, as in etcd.

use std::future::ready;
use std::net::IpAddr;

use futures::stream::{self, BoxStream, StreamExt as _};
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{GeneralName, X509Certificate};

use super::rules;

/// The peer's address doesn't match its certificate.
#[derive(Debug, thiserror::Error)]
#[error(
    "{address} doesn't match the addresses and host names in its certificate, {named} \
     (--peer-skip-client-san-verification disables this check)"
)]
pub struct AddressMismatch {
    address: IpAddr,
    named: String,
}

/// IP addresses and DNS names in a certificate.
#[derive(Default)]
pub(super) struct CertificateNames {
    pub(super) addresses: Vec<IpAddr>,
    pub(super) names: Vec<String>,
}

/// Checks the address against the certificate's IP addresses and the addresses of its DNS names. A certificate without
/// either is valid everywhere. A wildcard stands for those of the `members`' host names that it covers.
pub(super) async fn compare(
    certificate: &CertificateDer<'_>,
    address: IpAddr,
    members: BoxStream<'_, String>,
) -> Result<(), AddressMismatch> {
    let address = address.to_canonical();
    // The certificate has been verified, so it can be parsed.
    let certified = rules::parse(certificate)
        .map(|parsed| CertificateNames::of(&parsed))
        .unwrap_or_default();

    let is_valid_everywhere = certified.addresses.is_empty() && certified.names.is_empty();
    if is_valid_everywhere || certified.addresses.contains(&address) {
        return Ok(());
    }

    let mut hosts = expand_wildcards(&certified.names, members);
    while let Some(host) = hosts.next().await {
        if resolves_to(&host, address).await {
            return Ok(());
        }
    }

    let addresses = certified.addresses.iter().map(IpAddr::to_string);
    let named: Vec<_> = addresses.chain(certified.names).collect();
    Err(AddressMismatch {
        address,
        named: named.join(", "),
    })
}

/// Returns the `names` without a wildcard, and then the `members` that a wildcard covers.
fn expand_wildcards<'m>(names: &[String], members: BoxStream<'m, String>) -> BoxStream<'m, String> {
    let (wildcards, hosts): (Vec<_>, Vec<_>) =
        names.iter().cloned().partition(|name| name.contains('*'));
    if wildcards.is_empty() {
        return stream::iter(hosts).boxed();
    }

    let covered =
        members.filter(move |host| ready(wildcards.iter().any(|wildcard| covers(wildcard, host))));
    stream::iter(hosts).chain(covered).boxed()
}

/// Returns whether `address` is one of the host's. A name that can't be resolved has no addresses.
async fn resolves_to(host: &str, address: IpAddr) -> bool {
    let Ok(mut resolved) = tokio::net::lookup_host((host, 0)).await else {
        return false;
    };
    resolved.any(|socket| socket.ip().to_canonical() == address)
}

/// Returns whether a wildcard covers a host name. It stands for exactly one label (RFC 9525, section 6.3).
fn covers(wildcard: &str, host: &str) -> bool {
    let Some(covered_domain) = wildcard.strip_prefix("*.") else {
        return false;
    };
    let Some((_, domain)) = host.trim_end_matches('.').split_once('.') else {
        return false;
    };

    host.parse::<IpAddr>().is_err() && covered_domain.eq_ignore_ascii_case(domain)
}

impl CertificateNames {
    pub(super) fn of(certificate: &X509Certificate<'_>) -> CertificateNames {
        let mut certified = CertificateNames::default();
        let Ok(Some(names)) = certificate.subject_alternative_name() else {
            return certified;
        };

        for name in &names.value.general_names {
            match name {
                GeneralName::DNSName(name) => certified.names.push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => certified.addresses.extend(decode_address(bytes)),
                _ => {}
            }
        }
        certified
    }
}

fn decode_address(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
        return Some(v4.into());
    }
    let v6 = <[u8; 16]>::try_from(bytes).ok()?;
    Some(IpAddr::from(v6).to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_covers_one_label() {
        assert!(covers("*.etcd.svc", "m1.etcd.svc") && covers("*.etcd.svc", "m1.ETCD.svc."));
        for host in [
            "etcd.svc",
            "a.m1.etcd.svc",
            "m1.other.svc",
            "m1.etcd.svc.example",
        ] {
            assert!(!covers("*.etcd.svc", host), "{host}");
        }
        assert!(!covers("*.0.0.1", "127.0.0.1"));
    }
}
