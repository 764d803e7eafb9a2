//! Restates a certificate in the subset of X.509 that webpki understands.
//!
//! webpki is made for the certificates of the public web, and refuses forms that private authorities issue and Go
//! accepts. It has no options for them. So it gets a *view* of each certificate, which says the same in other terms:
//!
//! | the certificate | its view |
//! |---|---|
//! | has version 1 or 2, or unique identifiers | has version 3, and no such identifiers |
//! | is presented as a leaf, but is marked as a CA | has no such mark, which matters only in an issuer |
//! | allows a path longer than 255 | has no such limit, since webpki's own limit is lower |
//! | has policies, even critical ones | has none, since they matter only where a CA requires an explicit policy |
//! | has names or constraints for URIs and email | has [host names](super::names) in their place |
//!
//! Everything else is copied, so that webpki still refuses what it doesn't know. That includes a critical extension
//! which requires an explicit policy. A view isn't signed, so [`path`](super::path) verifies the signature of the original.

use der::{Any, Decode as _, Encode as _, Tag, Tagged as _};
use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer};

use super::elements::{constructed, join, malformed, primitive, split_sequence};
use super::names;

// The optional fields of a certificate (RFC 5280, section 4.1).
const VERSION: Tag = constructed(0);
const UNIQUE_IDENTIFIERS: [Tag; 2] = [primitive(1), primitive(2)];
const EXTENSIONS: Tag = constructed(3);

/// The encoded number that stands for version 3.
const VERSION_3: &[u8] = &[0x02, 0x01, 0x02];

// The encoded identifiers of extensions, which all begin with 2.5.29.
const ALTERNATIVE_NAMES: &[u8] = &[0x55, 29, 17];
const BASIC_CONSTRAINTS: &[u8] = &[0x55, 29, 19];
const NAME_CONSTRAINTS: &[u8] = &[0x55, 29, 30];
const POLICIES: &[u8] = &[0x55, 29, 32];
const POLICY_MAPPINGS: &[u8] = &[0x55, 29, 33];
const POLICY_CONSTRAINTS: &[u8] = &[0x55, 29, 36];
const INHIBIT_ANY_POLICY: &[u8] = &[0x55, 29, 54];

/// The field of the policy constraints that requires an explicit policy.
const REQUIRE_EXPLICIT_POLICY: Tag = primitive(0);

/// The place of a certificate in a chain.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Role {
    Leaf,
    Issuer,
}

/// A certificate, and its restatement for webpki.
#[derive(Debug)]
pub(super) struct View<'a> {
    pub(super) original: &'a CertificateDer<'a>,
    /// The part of the original that its issuer has signed.
    pub(super) original_body: Vec<u8>,
    pub(super) restated: CertificateDer<'static>,
    /// The part of the restatement that webpki takes for the signed one.
    pub(super) restated_body: Vec<u8>,
}

impl<'a> View<'a> {
    pub(super) fn of(
        original: &'a CertificateDer<'a>,
        role: Role,
    ) -> Result<View<'a>, CertificateError> {
        View::restate(original, role).map_err(|_| CertificateError::BadEncoding)
    }

    fn restate(original: &'a CertificateDer<'a>, role: Role) -> der::Result<View<'a>> {
        let [body, algorithm, signature] = split_certificate(original)?;
        let restated_body = Body::parse(&body)?.restate(role)?;

        Ok(View {
            original,
            original_body: body.to_der()?,
            restated_body: restated_body.to_der()?,
            restated: join(Tag::Sequence, &[restated_body, algorithm, signature])?
                .to_der()?
                .into(),
        })
    }
}

/// Returns the public key of a certificate.
pub(super) fn public_key(
    certificate: &CertificateDer<'_>,
) -> Result<SubjectPublicKeyInfoDer<'static>, CertificateError> {
    let key = split_certificate(certificate).and_then(|[body, ..]| {
        let [.., key] = Body::parse(&body)?.required;
        key.to_der()
    });
    key.map(Into::into)
        .map_err(|_| CertificateError::BadEncoding)
}

/// Returns the alternative names of a certificate.
pub(super) fn alternative_names(certificate: &CertificateDer<'_>) -> der::Result<Vec<Any>> {
    let [body, ..] = split_certificate(certificate)?;
    for extension in Body::parse(&body)?.extensions {
        if let [id, .., value] = split_sequence(&extension)?.as_slice()
            && id.value() == ALTERNATIVE_NAMES
        {
            return fields_of(value);
        }
    }
    Ok(Vec::new())
}

/// Returns the signed part of a certificate, the algorithm of the signature, and the signature.
fn split_certificate(certificate: &CertificateDer<'_>) -> der::Result<[Any; 3]> {
    let parts = split_sequence(&Any::from_der(certificate)?)?;
    parts.try_into().map_err(|_| malformed())
}

/// The signed part of a certificate.
struct Body {
    version: Option<Any>,
    /// The serial number, the algorithm, the issuer, the validity, the subject and the public key.
    required: [Any; 6],
    extensions: Vec<Any>,
}

impl Body {
    fn parse(body: &Any) -> der::Result<Body> {
        let mut fields = split_sequence(body)?;

        let extensions = match fields.pop_if(|field| field.tag() == EXTENSIONS) {
            Some(field) => fields_of(&field)?,
            None => Vec::new(),
        };
        for tag in UNIQUE_IDENTIFIERS.into_iter().rev() {
            fields.pop_if(|field| field.tag() == tag);
        }
        let has_version = fields.first().is_some_and(|field| field.tag() == VERSION);
        let version = has_version.then(|| fields.remove(0));

        Ok(Body {
            version,
            required: fields.try_into().map_err(|_| malformed())?,
            extensions,
        })
    }

    fn restate(self, role: Role) -> der::Result<Any> {
        // Only version 3 may have extensions. An older certificate with any keeps its version, and is refused.
        let version = if self.extensions.is_empty() {
            Some(Any::new(VERSION, VERSION_3)?)
        } else {
            self.version
        };

        let mut extensions = Vec::new();
        for extension in self.extensions {
            extensions.extend(restate_extension(extension, role)?);
        }

        let mut fields: Vec<_> = version.into_iter().chain(self.required).collect();
        if !extensions.is_empty() {
            fields.push(join(EXTENSIONS, &[join(Tag::Sequence, &extensions)?])?);
        }
        join(Tag::Sequence, &fields)
    }
}

/// Returns the extension for the view, or `None` if the view leaves it out.
fn restate_extension(extension: Any, role: Role) -> der::Result<Option<Any>> {
    let mut parts = split_sequence(&extension)?;
    let [id, .., value] = parts.as_mut_slice() else {
        return Err(malformed());
    };

    let fields = match id.value() {
        POLICIES | POLICY_MAPPINGS | INHIBIT_ANY_POLICY => return Ok(None),
        POLICY_CONSTRAINTS if !requires_explicit_policy(value)? => return Ok(None),
        BASIC_CONSTRAINTS if role == Role::Leaf => return Ok(None),
        BASIC_CONSTRAINTS => without_huge_path_length(fields_of(value)?),
        ALTERNATIVE_NAMES => names::restate_names(fields_of(value)?)?,
        NAME_CONSTRAINTS => names::restate_constraints(fields_of(value)?)?,
        _ => return Ok(Some(extension)),
    };

    *value = join(value.tag(), &[join(Tag::Sequence, &fields)?])?;
    join(Tag::Sequence, &parts).map(Some)
}

/// Returns the elements of the sequence that `wrapper` contains.
fn fields_of(wrapper: &Any) -> der::Result<Vec<Any>> {
    split_sequence(&Any::from_der(wrapper.value())?)
}

fn requires_explicit_policy(constraints: &Any) -> der::Result<bool> {
    let fields = fields_of(constraints)?;
    Ok(fields
        .iter()
        .any(|field| field.tag() == REQUIRE_EXPLICIT_POLICY))
}

fn without_huge_path_length(mut constraints: Vec<Any>) -> Vec<Any> {
    constraints.pop_if(|field| {
        let length = field.decode_as::<u64>();
        length.is_ok_and(|length| length > u64::from(u8::MAX))
    });
    constraints
}
