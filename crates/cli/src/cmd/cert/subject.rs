//! The names and purposes of a certificate.

use std::fmt;
use std::net::IpAddr;

use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose,
};
use x509_parser::prelude::{GeneralName, X509Certificate};

use crate::failure::{CliFailure, Result};

/// Common name of all members. With `--cert-dir`, the peer port accepts no other.
const MEMBER_COMMON_NAME: &str = "stentor-member";

/// The owner of a certificate.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Subject {
    /// A member with these host names and IP addresses.
    Member(Vec<String>),
    /// A client that acts as this user.
    Client(String),
}

impl Subject {
    /// Returns the subject for a member that is reachable at `hosts` and on loopback. If `hosts` is empty, `name` is
    /// used as the host.
    pub(super) fn member(name: &str, hosts: &[String]) -> Result<Subject> {
        let given_hosts = hosts
            .iter()
            .map(String::as_str)
            .chain(hosts.is_empty().then_some(name));

        let mut unique_hosts = Vec::new();
        for text in given_hosts.chain(["localhost", "127.0.0.1", "::1"]) {
            let host = normalize_host(text)
                .map_err(|why| CliFailure::args(format!("invalid host {text:?}: {why}")))?;
            if !unique_hosts.contains(&host) {
                unique_hosts.push(host);
            }
        }
        Ok(Subject::Member(unique_hosts))
    }

    pub(super) fn client(user: &str) -> Result<Subject> {
        if user.eq_ignore_ascii_case(MEMBER_COMMON_NAME) {
            return Err(CliFailure::args(format!(
                "the name {MEMBER_COMMON_NAME} is reserved: it gives access to the peer port"
            )));
        }
        Ok(Subject::Client(user.to_owned()))
    }

    /// Returns the subject of a certificate, or `None` if it has names that [`Subject::params`] couldn't reproduce.
    pub(super) fn of(certificate: &X509Certificate<'_>) -> Option<Subject> {
        let subject = certificate.subject();
        if subject.iter_attributes().count() != 1 {
            return None;
        }

        let common_name = subject.iter_common_name().next()?.as_str().ok()?;
        let alternative_names = certificate.subject_alternative_name().ok()?;
        match (common_name, alternative_names) {
            (MEMBER_COMMON_NAME, names) => {
                let hosts = names?.value.general_names.iter().map(host_of);
                Some(Subject::Member(hosts.collect::<Option<_>>()?))
            }
            (user, None) => Some(Subject::Client(user.to_owned())),
            (_, Some(_)) => None,
        }
    }

    pub(super) fn params(&self) -> Result<CertificateParams, rcgen::Error> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let (name, hosts, purposes) = match self {
            // Members are clients of each other.
            Subject::Member(hosts) => (
                MEMBER_COMMON_NAME,
                hosts.clone(),
                vec![ServerAuth, ClientAuth],
            ),
            Subject::Client(user) => (user.as_str(), Vec::new(), vec![ClientAuth]),
        };

        let mut params = CertificateParams::new(hosts)?;
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = purposes;

        // Strict verifiers, such as Python's, need these extensions.
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        Ok(params)
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Member(hosts) => write!(f, "member at {}", hosts.join(" ")),
            Subject::Client(user) => write!(f, "user {user}"),
        }
    }
}

/// Returns an alternative name of a certificate as text, if it is a host name or an IP address.
fn host_of(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d]).to_string()),
        GeneralName::IPAddress(bytes) => {
            Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string())
        }
        _ => None,
    }
}

/// Returns a host name or IP address in canonical form, or the reason why it is unusable in a certificate.
fn normalize_host(text: &str) -> Result<String, &'static str> {
    let unbracketed = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(text);
    if let Ok(address) = unbracketed.parse::<IpAddr>() {
        if address.is_unspecified() {
            return Err("name the addresses to which clients and other members connect");
        }
        return Ok(address.to_string());
    }

    if text.contains([':', '/']) {
        return Err("give only the host, without a scheme or port");
    }

    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    if !is_host_name(&name) {
        return Err("it is neither an IP address nor a host name");
    }
    Ok(name)
}

/// Returns whether this is a DNS name, which may begin with a wildcard.
fn is_host_name(name: &str) -> bool {
    // A mistyped IP address, such as 10.0.0.256, must not pass for a name.
    let ends_in_number = name
        .rsplit('.')
        .next()
        .is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    let mut labels = name.strip_prefix("*.").unwrap_or(name).split('.');
    name.len() <= 253 && !ends_in_number && labels.all(is_dns_label)
}

fn is_dns_label(label: &str) -> bool {
    let has_valid_bytes = label
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    has_valid_bytes
        && (1..=63).contains(&label.len())
        && !label.starts_with('-')
        && !label.ends_with('-')
}
