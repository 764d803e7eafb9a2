//! Restates URIs and email addresses as host names, so that webpki can apply name constraints to them.
//!
//! webpki knows constraints only for host names and IP addresses. But in Go, a constraint for URIs or email addresses
//! is a domain, which is compared with their host just as with a host name. So each of the three kinds gets a top-level
//! domain of its own, for its names and its constraints alike:
//!
//! | name | restated |
//! |---|---|
//! | `m1.example.org` | `m1.example.org.dns` |
//! | `spiffe://example.org/billing` | `example.org.uri` |
//! | `billing@example.org` | `example.org.email` |
//!
//! A URI or an address without a host name stays as it is, and so do the original constraints of these two kinds.
//! webpki therefore refuses such a name wherever a constraint applies to it.

use std::net::IpAddr;

use der::{Any, Tag, Tagged as _};
use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, DnsName, ServerName};
use webpki::EndEntityCert;

use super::elements::{constructed, join, primitive, split, split_sequence};
use super::refusal::from_webpki;
use super::view::{self, Role, View};

// The tags of general names and of name constraints (RFC 5280, sections 4.2.1.6 and 4.2.1.10).
const EMAIL_ADDRESS: Tag = primitive(1);
const HOST_NAME: Tag = primitive(2);
const URI: Tag = primitive(6);
const IP_ADDRESS: Tag = primitive(7);
const PERMITTED: Tag = constructed(0);

/// A kind of name that has a host.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    HostName,
    Uri,
    EmailAddress,
}

impl Kind {
    const ALL: [Kind; 3] = [Kind::HostName, Kind::Uri, Kind::EmailAddress];

    fn of(name: &Any) -> Option<Kind> {
        match name.tag() {
            HOST_NAME => Some(Kind::HostName),
            URI => Some(Kind::Uri),
            EMAIL_ADDRESS => Some(Kind::EmailAddress),
            _ => None,
        }
    }

    /// Moves `domain` below the top-level domain of this kind. The empty domain covers all names, before and after.
    fn place(self, domain: &str) -> String {
        let top = match self {
            Kind::HostName => "dns",
            Kind::Uri => "uri",
            Kind::EmailAddress => "email",
        };
        if domain.is_empty() {
            top.to_owned()
        } else {
            format!("{domain}.{top}")
        }
    }
}

/// Checks that a certificate is valid for a host name or an IP address.
///
/// # Errors
/// Fails if it isn't, or if the certificate can't be parsed.
pub fn check_name(
    certificate: &CertificateDer<'_>,
    name: &ServerName<'_>,
) -> Result<(), CertificateError> {
    let view = View::of(certificate, Role::Leaf)?;
    let parsed = EndEntityCert::try_from(&view.restated).map_err(from_webpki)?;

    let restated = match name {
        ServerName::DnsName(host) => {
            let host = Kind::HostName.place(host.as_ref().trim_end_matches('.'));
            ServerName::try_from(host).ok()
        }
        address => Some(address.to_owned()),
    };
    if restated.is_some_and(|name| parsed.verify_is_valid_for_subject_name(&name).is_ok()) {
        return Ok(());
    }

    let names = view::alternative_names(certificate).unwrap_or_default();
    Err(CertificateError::NotValidForNameContext {
        expected: name.to_owned(),
        presented: names.iter().filter_map(server_name).collect(),
    })
}

/// Returns the text of an alternative name, if it is a host name or an IP address.
fn server_name(name: &Any) -> Option<String> {
    match name.tag() {
        HOST_NAME => Some(name.value().escape_ascii().to_string()),
        IP_ADDRESS => {
            let v4 = <[u8; 4]>::try_from(name.value()).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(name.value()).map(IpAddr::from));
            Some(address.ok()?.to_string())
        }
        _ => None,
    }
}

/// Restates the alternative names of a certificate.
pub(super) fn restate_names(mut names: Vec<Any>) -> der::Result<Vec<Any>> {
    for name in &mut names {
        if let Some(restated) = restate_name(name) {
            *name = Any::new(HOST_NAME, restated.into_bytes())?;
        }
    }
    Ok(names)
}

fn restate_name(name: &Any) -> Option<String> {
    let kind = Kind::of(name)?;
    let text = String::from_utf8_lossy(name.value());

    let host = match kind {
        Kind::HostName => return Some(kind.place(&text)),
        Kind::Uri => {
            let uri: http::Uri = text.parse().ok()?;
            uri.scheme().and(uri.host())?.to_owned()
        }
        Kind::EmailAddress => text.rsplit_once('@')?.1.to_owned(),
    };
    let is_host_name = DnsName::try_from(host.as_str()).is_ok() && !host.ends_with('.');
    is_host_name.then(|| kind.place(&host))
}

/// Restates the name constraints of an authority, which are the lists of permitted and of excluded subtrees.
pub(super) fn restate_constraints(lists: Vec<Any>) -> der::Result<Vec<Any>> {
    lists.iter().map(restate_subtrees).collect()
}

fn restate_subtrees(list: &Any) -> der::Result<Any> {
    let is_permitted = list.tag() == PERMITTED;
    let mut restated = Vec::new();
    let mut constrained = Vec::new();

    for subtree in split(list.value())? {
        let fields = split_sequence(&subtree)?;
        let ([base], Some(kind)) = (fields.as_slice(), fields.first().and_then(Kind::of)) else {
            restated.push(subtree);
            continue;
        };

        constrained.push(kind);
        if kind != Kind::HostName {
            restated.push(subtree);
        }

        let base = String::from_utf8_lossy(base.value());
        match base.rsplit_once('@') {
            // A host name can't stand for a single mailbox. To be safe, permit nothing, or exclude the whole host.
            Some((_, host)) if kind == Kind::EmailAddress => {
                if !is_permitted {
                    restated.push(subtree_of(kind, host)?);
                }
            }
            _ => restated.push(subtree_of(kind, &base)?),
        }
    }

    // Permitted subtrees restrict only names of their own kind, but webpki now takes all three kinds for one.
    if is_permitted && !constrained.is_empty() {
        for kind in Kind::ALL {
            if !constrained.contains(&kind) {
                restated.push(subtree_of(kind, "")?);
            }
        }
    }
    join(list.tag(), &restated)
}

fn subtree_of(kind: Kind, domain: &str) -> der::Result<Any> {
    let base = Any::new(HOST_NAME, kind.place(domain).into_bytes())?;
    join(Tag::Sequence, &[base])
}
