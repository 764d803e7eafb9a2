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
    if certified.addresses.is_empty() && certified.names.is_empty()
        || certified.addresses.contains(&address)
    {
        return Ok(());
    }
    let (wildcards, names): (Vec<_>, Vec<_>) = certified
        .names
        .iter()
        .cloned()
        .partition(|name| name.contains('*'));
    let mut names = stream::iter(names).boxed();
    if !wildcards.is_empty() {
        let is_covered =
            move |host: &String| ready(wildcards.iter().any(|wildcard| covers(wildcard, host)));
        names = names.chain(members.filter(is_covered)).boxed();
    }
    while let Some(name) = names.next().await {
        // Skips names that can't be resolved.
        if let Ok(mut found) = tokio::net::lookup_host((name.as_str(), 0)).await
            && found.any(|found| found.ip().to_canonical() == address)
        {
            return Ok(());
        }
    }
    let addresses = certified.addresses.iter().map(IpAddr::to_string);
    let named = addresses
        .chain(certified.names)
        .collect::<Vec<_>>()
        .join(", ");
    Err(AddressMismatch { address, named })
}

/// Returns whether a wildcard covers a host name. It stands for exactly one label (RFC 9525, section 6.3).
fn covers(wildcard: &str, host: &str) -> bool {
    let domains = wildcard
        .strip_prefix("*.")
        .zip(host.trim_end_matches('.').split_once('.'));
    host.parse::<IpAddr>().is_err()
        && domains.is_some_and(|(covered, (_, domain))| covered.eq_ignore_ascii_case(domain))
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
                GeneralName::IPAddress(bytes) => {
                    let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                    let v6 = || <[u8; 16]>::try_from(*bytes).map(IpAddr::from);
                    certified
                        .addresses
                        .extend(v4.or_else(|_| v6()).map(|address| address.to_canonical()));
                }
                _ => {}
            }
        }
        certified
    }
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
