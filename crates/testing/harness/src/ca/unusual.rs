//! Chains that private authorities issue, and whether etcd and Stentor accept them.

use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, ExtendedKeyUsagePurpose, IsCa, SanType,
};

use super::{Adaptation, Authority, Identity};

/// The authority, made by `openssl`, that has signed the certificates which rcgen can't make.
pub const OPENSSL_AUTHORITY: &str = include_str!("openssl-authority.pem");

/// A certificate with an RSA key of 1024 bits.
pub const WEAK_KEY: &str = include_str!("rsa1024.pem");

/// Who accepts a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcceptedBy {
    /// Both etcd and Stentor.
    Both,
    /// Only etcd. The list of differences from etcd has each such case.
    OnlyEtcd,
    /// Neither etcd nor Stentor.
    Neither,
}

/// A chain, with its own root.
pub struct Case {
    /// What is unusual about the chain.
    pub name: &'static str,
    /// The certificate to trust.
    pub root: String,
    /// The chain without its root, and its key.
    pub identity: Identity,
    /// True if the certificate is valid for the name `a` and for 127.0.0.1. Otherwise, only a client can use it.
    pub names_hosts: bool,
    /// Who accepts the chain.
    pub accepted_by: AcceptedBy,
}

/// Returns all cases.
pub fn cases() -> Vec<Case> {
    let mut cases = vec![version_1()];
    cases.extend(leaves());
    cases.extend(intermediates());

    for (name, constrain, add_name, accepted_by) in name_constraints() {
        cases.push(chain(name, [constrain, unchanged, add_name], accepted_by));
        cases.push(chain(name, [unchanged, constrain, add_name], accepted_by));
    }
    cases
}

/// `openssl x509 -req` created version 1 by default for a long time.
fn version_1() -> Case {
    Case {
        name: "version 1",
        root: OPENSSL_AUTHORITY.to_owned(),
        identity: Identity {
            certificate: include_str!("version1.pem").to_owned(),
            key: include_str!("version1-key.pem").to_owned(),
            serial: 2.into(),
        },
        names_hosts: false,
        accepted_by: AcceptedBy::Both,
    }
}

fn leaves() -> Vec<Case> {
    use AcceptedBy::{Both, Neither};
    let leaves: [(_, Adaptation, _); 6] = [
        (
            "a leaf that is marked as a CA",
            |leaf| leaf.is_ca = IsCa::Ca(BasicConstraints::Unconstrained),
            Both,
        ),
        ("a leaf for any purpose", for_any_purpose, Both),
        ("a leaf for another purpose", for_signing_code, Neither),
        ("a leaf with critical policies", add_policy, Both),
        (
            "a leaf with an unknown critical extension",
            add_unknown_extension,
            Neither,
        ),
        (
            "an expired leaf that is marked as a CA",
            |leaf| {
                leaf.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
                leaf.not_after = rcgen::date_time_ymd(2001, 1, 1);
            },
            Neither,
        ),
    ];
    leaves
        .map(|(name, adapt, accepted_by)| chain(name, [unchanged, unchanged, adapt], accepted_by))
        .into()
}

fn intermediates() -> Vec<Case> {
    use AcceptedBy::{Both, Neither, OnlyEtcd};
    let intermediates: [(_, Adaptation, Adaptation, _); 9] = [
        (
            "an issuer for any purpose",
            for_any_purpose,
            unchanged,
            Both,
        ),
        (
            "an issuer for another purpose",
            for_signing_code,
            for_any_purpose,
            Neither,
        ),
        (
            "an issuer with critical policies",
            add_policy,
            unchanged,
            Both,
        ),
        (
            "an issuer that inhibits any policy",
            |ca| add_critical(ca, &[2, 5, 29, 54], encode(0x02, &[0])),
            unchanged,
            Both,
        ),
        (
            "an issuer that requires a policy, which the leaf has",
            require_policy,
            add_policy,
            OnlyEtcd,
        ),
        (
            "an issuer that requires a policy, which the leaf lacks",
            require_policy,
            unchanged,
            Neither,
        ),
        (
            "an issuer with an unknown critical extension",
            add_unknown_extension,
            unchanged,
            Neither,
        ),
        (
            "an issuer that is no CA",
            |ca| ca.is_ca = IsCa::ExplicitNoCa,
            unchanged,
            Neither,
        ),
        (
            "an issuer with the path length of Java's keytool",
            allow_longest_path,
            unchanged,
            Both,
        ),
    ];
    intermediates
        .map(|(name, of_issuer, of_leaf, accepted_by)| {
            chain(name, [unchanged, of_issuer, of_leaf], accepted_by)
        })
        .into()
}

/// Returns the name of each case, the constraints of an authority, and the further name of the leaf.
fn name_constraints() -> [(&'static str, Adaptation, Adaptation, AcceptedBy); 17] {
    use AcceptedBy::{Both, Neither, OnlyEtcd};
    let permit_uris: Adaptation = |ca| constrain(ca, PERMITTED, URI, "example.org");
    let permit_email: Adaptation = |ca| constrain(ca, PERMITTED, EMAIL, "example.org");
    let permit_hosts: Adaptation = |ca| constrain(ca, PERMITTED, HOST, "a");
    let uri: Adaptation = |leaf| add_uri(leaf, "spiffe://example.org/billing");
    let email: Adaptation = |leaf| add_email(leaf, "billing@example.org");

    [
        ("a permitted URI", permit_uris, uri, Both),
        (
            "a URI in a permitted subdomain, with a port",
            permit_uris,
            |leaf| add_uri(leaf, "https://eu.EXAMPLE.org:8443/"),
            Both,
        ),
        (
            "a URI that only ends like a permitted one",
            permit_uris,
            |leaf| add_uri(leaf, "spiffe://otherexample.org/billing"),
            Neither,
        ),
        (
            "a URI whose user is the permitted host",
            permit_uris,
            |leaf| add_uri(leaf, "https://example.org@example.com/"),
            Neither,
        ),
        (
            "a URI without a host",
            permit_uris,
            |leaf| add_uri(leaf, "urn:example.org"),
            Neither,
        ),
        (
            "a URI where only subdomains are permitted",
            |ca| constrain(ca, PERMITTED, URI, ".example.org"),
            uri,
            Neither,
        ),
        (
            "an excluded URI",
            |ca| constrain(ca, EXCLUDED, URI, "example.org"),
            uri,
            Neither,
        ),
        (
            "a URI that isn't excluded",
            |ca| constrain(ca, EXCLUDED, URI, "example.com"),
            uri,
            Both,
        ),
        ("a permitted email address", permit_email, email, Both),
        (
            "an email address that isn't permitted",
            permit_email,
            |leaf| add_email(leaf, "billing@example.com"),
            Neither,
        ),
        (
            "an excluded email address",
            |ca| constrain(ca, EXCLUDED, EMAIL, "example.org"),
            email,
            Neither,
        ),
        (
            "a permitted mailbox",
            |ca| constrain(ca, PERMITTED, EMAIL, "billing@example.org"),
            email,
            OnlyEtcd,
        ),
        (
            "a mailbox that isn't permitted",
            |ca| constrain(ca, PERMITTED, EMAIL, "root@example.org"),
            email,
            Neither,
        ),
        (
            "an excluded mailbox",
            |ca| constrain(ca, EXCLUDED, EMAIL, "billing@example.org"),
            email,
            Neither,
        ),
        (
            "a URI where only host names are constrained",
            permit_hosts,
            uri,
            Both,
        ),
        (
            "a host name that isn't permitted",
            permit_hosts,
            |leaf| add_host(leaf, "example.org.uri"),
            Neither,
        ),
        (
            "an excluded host name",
            |ca| constrain(ca, EXCLUDED, HOST, "a"),
            unchanged,
            Neither,
        ),
    ]
}

/// Creates a root, an intermediate authority and a leaf, with one adaptation each.
fn chain(
    name: &'static str,
    [of_root, of_issuer, of_leaf]: [Adaptation; 3],
    accepted_by: AcceptedBy,
) -> Case {
    let root = Authority::adapted(None, of_root);
    let issuer = Authority::adapted(Some(&root), of_issuer);
    let mut identity = issuer.sign_adapted(&["tested"], &["a", "127.0.0.1"], of_leaf);
    identity.certificate += &issuer.pem;

    Case {
        name,
        root: root.pem,
        identity,
        names_hosts: true,
        accepted_by,
    }
}

// The tags of DER that name constraints use.
const SEQUENCE: u8 = 0x30;
const PERMITTED: u8 = 0xa0;
const EXCLUDED: u8 = 0xa1;
const EMAIL: u8 = 0x81;
const HOST: u8 = 0x82;
const URI: u8 = 0x86;

fn unchanged(_: &mut CertificateParams) {}

fn for_any_purpose(params: &mut CertificateParams) {
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any];
}

fn for_signing_code(params: &mut CertificateParams) {
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning];
}

/// Adds the policy 1.2.3.4.
fn add_policy(params: &mut CertificateParams) {
    let policy = encode(SEQUENCE, &encode(0x06, &[0x2a, 3, 4]));
    add_critical(params, &[2, 5, 29, 32], encode(SEQUENCE, &policy));
}

fn require_policy(ca: &mut CertificateParams) {
    add_policy(ca);
    add_critical(ca, &[2, 5, 29, 36], encode(SEQUENCE, &encode(0x80, &[0])));
}

fn add_unknown_extension(params: &mut CertificateParams) {
    add_critical(params, &[1, 2, 3, 4], encode(0x05, &[]));
}

fn allow_longest_path(ca: &mut CertificateParams) {
    let fields = [encode(0x01, &[0xff]), encode(0x02, &i32::MAX.to_be_bytes())];
    ca.is_ca = IsCa::NoCa;
    add_critical(ca, &[2, 5, 29, 19], encode(SEQUENCE, &fields.concat()));
}

/// Adds a name constraint. rcgen has none for URIs.
fn constrain(ca: &mut CertificateParams, list: u8, kind: u8, domain: &str) {
    let subtree = encode(SEQUENCE, &encode(kind, domain.as_bytes()));
    add_critical(
        ca,
        &[2, 5, 29, 30],
        encode(SEQUENCE, &encode(list, &subtree)),
    );
}

fn add_uri(leaf: &mut CertificateParams, uri: &str) {
    leaf.subject_alt_names
        .push(SanType::URI(uri.try_into().unwrap()));
}

fn add_email(leaf: &mut CertificateParams, address: &str) {
    leaf.subject_alt_names
        .push(SanType::Rfc822Name(address.try_into().unwrap()));
}

fn add_host(leaf: &mut CertificateParams, host: &str) {
    leaf.subject_alt_names
        .push(SanType::DnsName(host.try_into().unwrap()));
}

fn add_critical(params: &mut CertificateParams, id: &[u64], value: Vec<u8>) {
    let mut extension = CustomExtension::from_oid_content(id, value);
    extension.set_criticality(true);
    params.custom_extensions.push(extension);
}

/// Encodes a value of fewer than 128 bytes in DER.
fn encode(tag: u8, contents: &[u8]) -> Vec<u8> {
    let length = i8::try_from(contents.len()).unwrap().cast_unsigned();
    [&[tag, length], contents].concat()
}
