//! The names and purposes of a certificate.

use std::fmt;
use std::net::IpAddr;

use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose,
};
use x509_parser::prelude::{GeneralName, X509Certificate};

use crate::failure::{Failure, Result};

/// Common name of all members. With `--cert-dir`, the peer port accepts no other.
const MEMBER: &str = "stentor-member";

/// The owner of a certificate.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Subject {
    /// A member with these host names and IP addresses.
    Member(Vec<String>),
    /// A client that acts as this user.
    Client(String),
}

impl Subject {
    /// Returns a member at `hosts` and on loopback. Without hosts, its name is its host.
    pub(super) fn member(name: &str, hosts: &[String]) -> Result<Subject> {
        let given = hosts
            .iter()
            .map(String::as_str)
            .chain(hosts.is_empty().then_some(name));
        let mut all = Vec::new();
        for text in given.chain(["localhost", "127.0.0.1", "::1"]) {
            let host =
                host(text).map_err(|why| Failure::args(format!("invalid host {text:?}: {why}")))?;
            if !all.contains(&host) {
                all.push(host);
            }
        }
        Ok(Subject::Member(all))
    }

    pub(super) fn client(user: &str) -> Result<Subject> {
        if user.eq_ignore_ascii_case(MEMBER) {
            return Err(Failure::args(format!(
                "the name {MEMBER} is reserved: it gives access to the peer port"
            )));
        }
        Ok(Subject::Client(user.to_owned()))
    }

    /// Returns the subject of a certificate. Returns `None` if [`Subject::params`] would lose one of its names.
    pub(super) fn of(certificate: &X509Certificate<'_>) -> Option<Subject> {
        let subject = certificate.subject();
        let name = subject
            .iter_common_name()
            .next()
            .filter(|_| subject.iter_attributes().count() == 1)?;
        let host = |name: &GeneralName<'_>| match *name {
            GeneralName::DNSName(name) => Some(name.to_owned()),
            GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d]).to_string()),
            GeneralName::IPAddress(bytes) => {
                Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string())
            }
            _ => None,
        };
        match (
            name.as_str().ok()?,
            certificate.subject_alternative_name().ok()?,
        ) {
            (MEMBER, hosts) => hosts?
                .value
                .general_names
                .iter()
                .map(host)
                .collect::<Option<_>>()
                .map(Subject::Member),
            (user, None) => Some(Subject::Client(user.to_owned())),
            (_, Some(_)) => None,
        }
    }

    pub(super) fn params(&self) -> Result<CertificateParams, rcgen::Error> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let (name, hosts, purposes) = match self {
            // Members are clients of each other.
            Subject::Member(hosts) => (MEMBER, hosts.clone(), vec![ServerAuth, ClientAuth]),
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

/// Returns a host name or IP address in its usual form, or the reason why no client could match it.
fn host(text: &str) -> Result<String, &'static str> {
    let bare = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(text);
    if let Ok(address) = bare.parse::<IpAddr>() {
        let unspecified = "name the addresses to which clients and other members connect";
        return if address.is_unspecified() {
            Err(unspecified)
        } else {
            Ok(address.to_string())
        };
    }
    if text.contains([':', '/']) {
        return Err("give only the host, without a scheme or port");
    }
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_label = |label: &str| {
        let has_valid_bytes = label
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        has_valid_bytes
            && (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let ends_in_number = name
        .rsplit('.')
        .next()
        .is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    let is_name = name.len() <= 253
        && !ends_in_number
        && name
            .strip_prefix("*.")
            .unwrap_or(&name)
            .split('.')
            .all(is_label);
    if is_name {
        Ok(name)
    } else {
        Err("it is neither an IP address nor a host name")
    }
}
