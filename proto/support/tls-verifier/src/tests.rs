//! The verdicts in [`chains`] are those of Go 1.26, except where a row says that this crate is stricter.

use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CrlDistributionPoint,
    CrlIssuingDistributionPoint, CrlScope, CustomExtension, DnType, ExtendedKeyUsagePurpose, GeneralSubtree,
    IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, NameConstraints, RevokedCertParams, SigningKey as _,
    date_time_ymd,
};
use rustls::{
    CertificateError, ClientConfig, ClientConnection, Connection, Error, ServerConfig, ServerConnection,
    SupportedProtocolVersion,
    pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime},
    server::danger::ClientCertVerifier as _,
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};

use crate::{
    ClientVerifier, Leaf, PROVIDER, Presented, Roots, Trust, certified_key,
    leaf::{elements, sequence},
    resolver,
};

/// A deviation from an ordinary certificate for `localhost`.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Property {
    Ca,
    PathLength(u8),
    NotCa,
    /// Has no extensions.
    Version1,
    /// Has no extensions.
    Version2,
    /// Keeps the extensions, which is malformed.
    NoVersion,
    UniqueId,
    Expired,
    NotYetValid,
    AnyUsage,
    ServerUsage,
    ClientUsage,
    NoCertSign,
    Permits(&'static str),
    Excludes(&'static str),
    CriticalPolicies,
    CriticalUnknown,
    /// Signed by another key than the issuer's.
    Forged,
    /// The issuer signed only the normalized form.
    Tampered,
}

use Property::{
    AnyUsage, Ca, ClientUsage, CriticalPolicies, CriticalUnknown, Excludes, Expired, Forged, NoCertSign,
    NoVersion, NotCa, NotYetValid, PathLength, Permits, ServerUsage, Tampered, UniqueId, Version1, Version2,
};

/// The properties of each certificate, from the trusted one to the leaf.
type Chain = &'static [&'static [Property]];

/// Whether a chain is accepted from a client, and from the server `localhost`.
type Verdict = [bool; 2];
const BOTH: Verdict = [true, true];
const CLIENT: Verdict = [true, false];
const SERVER: Verdict = [false, true];
const NEITHER: Verdict = [false, false];

fn chains() -> Vec<(Chain, Verdict)> {
    vec![
        // Leaves. Without extensions, a certificate has no server name.
        (&[&[Ca], &[]], BOTH),
        (&[&[Ca], &[Version1]], CLIENT),
        (&[&[Ca], &[Version2]], CLIENT),
        (&[&[Ca], &[UniqueId]], BOTH),
        (&[&[Ca], &[Ca]], BOTH),
        (&[&[Ca], &[AnyUsage]], BOTH),
        (&[&[Ca], &[ClientUsage]], CLIENT),
        (&[&[Ca], &[Ca, ServerUsage]], SERVER),
        (&[&[Ca], &[CriticalPolicies]], BOTH),
        (&[&[Ca], &[Ca, CriticalUnknown]], NEITHER),
        (&[&[Ca], &[Version1, Expired]], NEITHER),
        (&[&[Ca], &[Ca, NotYetValid]], NEITHER),
        (&[&[Ca], &[Forged]], NEITHER),
        (&[&[Ca], &[Version1, Forged]], NEITHER),
        (&[&[Ca], &[Ca, Forged]], NEITHER),
        (&[&[Ca], &[CriticalPolicies, Tampered]], NEITHER),
        // Leaves that are themselves trusted.
        (&[&[]], BOTH),
        (&[&[Ca]], BOTH),
        (&[&[Version1]], CLIENT),
        (&[&[Forged]], BOTH),
        (&[&[Ca, ClientUsage]], CLIENT),
        (&[&[Ca, Expired]], NEITHER),
        (&[&[Ca, NotYetValid]], NEITHER),
        (&[&[Ca, CriticalUnknown]], NEITHER),
        // Intermediates.
        (&[&[Ca], &[Ca], &[Version1]], CLIENT),
        (&[&[Ca], &[Version1], &[]], NEITHER),
        (&[&[Ca], &[Version1], &[Version1]], NEITHER),
        (&[&[Ca], &[Ca, NoVersion], &[]], NEITHER),
        (&[&[Ca], &[], &[Ca]], NEITHER),
        (&[&[Ca], &[NotCa], &[Version1]], NEITHER),
        (&[&[Ca], &[Ca, Forged], &[Version1]], NEITHER),
        (&[&[Ca], &[Ca, Expired], &[Version1]], NEITHER),
        (&[&[Ca], &[Ca, NoCertSign], &[]], NEITHER),
        (&[&[Ca], &[Ca, CriticalUnknown], &[Ca]], NEITHER),
        (&[&[Ca], &[Ca, AnyUsage], &[ClientUsage]], CLIENT),
        (&[&[Ca], &[Ca, ServerUsage], &[AnyUsage]], SERVER),
        (&[&[Ca], &[Ca, ServerUsage], &[Version1]], NEITHER),
        (&[&[Ca], &[PathLength(0)], &[Ca]], BOTH),
        (&[&[Ca], &[PathLength(0)], &[Ca], &[Version1]], NEITHER),
        (&[&[Ca], &[PathLength(1)], &[Ca], &[]], BOTH),
        (&[&[Ca], &[Ca, Permits("localhost")], &[Ca]], BOTH),
        (&[&[Ca], &[Ca, Permits("example.com")], &[Ca]], NEITHER),
        (&[&[Ca], &[Ca, Permits("example.com")], &[Version1]], CLIENT),
        (&[&[Ca], &[Ca, Excludes("localhost")], &[AnyUsage]], NEITHER),
        // Roots.
        (&[&[Version1], &[]], BOTH),
        (&[&[], &[]], NEITHER),
        (&[&[NotCa], &[]], NEITHER),
        (&[&[Ca, NoCertSign], &[]], NEITHER),
        (&[&[Ca, Expired], &[]], NEITHER),
        (&[&[Ca, NotYetValid], &[]], NEITHER),
        (&[&[Ca, ClientUsage], &[AnyUsage]], CLIENT),
        (&[&[Ca, CriticalPolicies], &[]], BOTH),
        (&[&[Ca, CriticalUnknown], &[]], NEITHER),
        (&[&[PathLength(0)], &[Ca]], BOTH),
        (&[&[PathLength(0)], &[Ca], &[]], NEITHER),
        (&[&[PathLength(1)], &[Ca], &[]], BOTH),
        (&[&[Ca, Permits("example.com")], &[Ca]], NEITHER),
        // Stricter than Go.
        (&[&[Ca], &[NoVersion]], NEITHER),
        (&[&[Ca], &[Ca, CriticalPolicies], &[]], NEITHER),
    ]
}

struct Issued {
    params: CertificateParams,
    key: KeyPair,
    der: CertificateDer<'static>,
}

impl Issued {
    fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(self.key.serialize_der().into())
    }

    fn roots(&self) -> Arc<Roots> {
        Arc::new([self.der.clone()].into_iter().collect())
    }
}

fn params(depth: usize, properties: &[Property]) -> CertificateParams {
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, format!("depth {depth}"));
    params.serial_number = Some((depth as u64 + 1).into());
    let critical = |oid: &[u64], content: &[u8]| {
        let mut extension = CustomExtension::from_oid_content(oid, content.to_vec());
        extension.set_criticality(true);
        extension
    };
    let names = |name: &str| vec![GeneralSubtree::DnsName(name.to_owned())];
    let constraints = |permitted_subtrees, excluded_subtrees| {
        Some(NameConstraints { permitted_subtrees, excluded_subtrees })
    };
    for property in properties {
        match *property {
            Ca => params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained),
            PathLength(length) => params.is_ca = IsCa::Ca(BasicConstraints::Constrained(length)),
            NotCa => params.is_ca = IsCa::ExplicitNoCa,
            Expired => params.not_after = date_time_ymd(2000, 1, 1),
            NotYetValid => params.not_before = date_time_ymd(4000, 1, 1),
            AnyUsage => params.extended_key_usages.push(ExtendedKeyUsagePurpose::Any),
            ServerUsage => params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth),
            ClientUsage => params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth),
            NoCertSign => params.key_usages.push(KeyUsagePurpose::DigitalSignature),
            Permits(name) => params.name_constraints = constraints(names(name), Vec::new()),
            Excludes(name) => params.name_constraints = constraints(Vec::new(), names(name)),
            CriticalPolicies => {
                params.custom_extensions.push(critical(&[2, 5, 29, 32], &[0x30, 6, 0x30, 4, 6, 2, 0x2a, 3]));
            }
            CriticalUnknown => params.custom_extensions.push(critical(&[1, 2, 3], &[5, 0])),
            Version1 | Version2 | NoVersion | UniqueId | Forged | Tampered => {}
        }
    }
    params
}

/// Issues a certificate. rcgen writes only version 3, so this edits the fields and signs them again.
fn issue(depth: usize, properties: &[Property], issuer: Option<&Issued>) -> Issued {
    let (params, key) = (params(depth, properties), key_pair::generate().unwrap());
    let (of_issuer, signer) = issuer.map_or((&params, &key), |issuer| (&issuer.params, &issuer.key));
    let template = params.signed_by(&key, &Issuer::from_params(of_issuer, signer)).unwrap();
    let parts = elements(template.der(), 0x30).unwrap();
    let mut fields = elements(parts[0], 0x30).unwrap();
    for property in properties {
        match property {
            Version1 => fields = fields[1..7].to_vec(),
            Version2 => fields = [&[&[0xa0, 3, 2, 1, 1][..]], &fields[1..7]].concat(),
            NoVersion => fields = fields[1..].to_vec(),
            UniqueId => fields.insert(7, &[0x82, 2, 0, 1]),
            _ => {}
        }
    }
    let body = sequence(&fields);
    let signature = if properties.contains(&Forged) {
        key_pair::generate().unwrap().sign(&body)
    } else if properties.contains(&Tampered) {
        let normalized = Leaf::parse(template.der()).unwrap().normalized;
        signer.sign(elements(&normalized, 0x30).unwrap()[0])
    } else {
        signer.sign(&body)
    };
    let signature = signature.unwrap();
    let signature = yasna::construct_der(|writer| writer.write_bitvec_bytes(&signature, signature.len() * 8));
    Issued { der: sequence(&[&body, parts[1], &signature]).into(), params, key }
}

fn issue_all(chain: Chain) -> Vec<Issued> {
    let mut issued: Vec<Issued> = Vec::new();
    for (depth, properties) in chain.iter().enumerate() {
        issued.push(issue(depth, properties, issued.last()));
    }
    issued
}

/// Returns the leaf and the other certificates that its owner sends.
fn presented(issued: &[Issued]) -> (&CertificateDer<'static>, Vec<CertificateDer<'static>>) {
    let (leaf, issuers) = issued.split_last().unwrap();
    (&leaf.der, issuers.iter().rev().map(|issuer| issuer.der.clone()).collect())
}

fn verdict(roots: Arc<Roots>, issued: &[Issued]) -> Verdict {
    let ((certificate, intermediates), now) = (presented(issued), UnixTime::now());
    let name = ServerName::try_from("localhost").unwrap();
    let server = Presented { certificate, intermediates: &intermediates, name: &name, now }.verify(&roots);
    let client = ClientVerifier::new(roots).unwrap().verify_client_cert(certificate, &intermediates, now);
    [client.is_ok(), server.is_ok()]
}

#[test]
fn chains_get_the_verdict_of_go() {
    for (chain, expected) in chains() {
        let issued = issue_all(chain);
        assert_eq!(verdict(issued[0].roots(), &issued), expected, "{chain:?}");
        let same_name = issue(0, &[Ca], None);
        assert_eq!(verdict(same_name.roots(), &issued), NEITHER, "another root: {chain:?}");
    }
}

#[test]
fn a_renewed_root_replaces_the_expired_one() {
    let issued = issue_all(&[&[Ca, Expired], &[]]);
    let renewed = params(0, &[Ca]).self_signed(&issued[0].key).unwrap();
    let roots = [issued[0].der.clone(), renewed.der().clone()].into_iter().collect();
    assert_eq!(verdict(Arc::new(roots), &issued), BOTH);
}

#[test]
fn a_revoked_certificate_is_rejected() {
    let list =
        |issuer: &Issued, serial: u64, scope: Option<CrlScope>| -> CertificateRevocationListDer<'static> {
            let time = date_time_ymd(2000, 1, 1);
            let distribution_point = CrlDistributionPoint { uris: vec!["http://example.com/crl".to_owned()] };
            let params = CertificateRevocationListParams {
                this_update: time,
                next_update: date_time_ymd(2001, 1, 1),
                crl_number: 1_u64.into(),
                issuing_distribution_point: scope
                    .map(|scope| CrlIssuingDistributionPoint { distribution_point, scope: Some(scope) }),
                revoked_certs: vec![RevokedCertParams {
                    serial_number: serial.into(),
                    revocation_time: time,
                    reason_code: None,
                    invalidity_date: None,
                }],
                key_identifier_method: KeyIdMethod::Sha256,
            };
            params.signed_by(&Issuer::from_params(&issuer.params, &issuer.key)).unwrap().into()
        };
    // Each row has the serial number that the root revokes. Serial numbers count from 1 at the root.
    let rows: [(Chain, u64, Option<CrlScope>); 5] = [
        (&[&[Ca], &[Version1]], 2, None),
        (&[&[Ca], &[Ca]], 2, None),
        (&[&[Ca], &[Ca]], 2, Some(CrlScope::CaCertsOnly)),
        (&[&[Ca], &[Ca], &[Version1]], 2, None),
        (&[&[Ca]], 1, None),
    ];
    for (chain, serial, scope) in rows {
        let issued = issue_all(chain);
        let (leaf, intermediates) = presented(&issued);
        let refusal = |serial| {
            let verifier = ClientVerifier::new(issued[0].roots()).unwrap();
            let verifier = verifier.with_revocation_lists(&[list(&issued[0], serial, scope)]).unwrap();
            verifier.verify_client_cert(leaf, &intermediates, UnixTime::now()).err()
        };
        assert_eq!(refusal(serial), Some(CertificateError::Revoked.into()), "{chain:?}");
        assert_eq!(refusal(9), None, "{chain:?}");

        let of_previous_ca = list(&issue(0, &[Ca], None), 9, scope);
        let verifier = ClientVerifier::new(issued[0].roots()).unwrap();
        let verifier = verifier.with_revocation_lists(&[of_previous_ca]).unwrap();
        assert!(verifier.verify_client_cert(leaf, &intermediates, UnixTime::now()).is_ok(), "{chain:?}");
    }
}

#[test]
fn a_damaged_certificate_is_rejected() {
    let mut issued = issue_all(&[&[Ca], &[Ca]]);
    let whole = issued[1].der.to_vec();
    let flipped = (0..whole.len()).map(|at| [&whole[..at], &[whole[at] ^ 1], &whole[at + 1..]].concat());
    let truncated = (0..whole.len()).map(|length| whole[..length].to_vec());
    let huge_length = [&[0x30, 10, 0x30, 0x88][..], &[0xff; 8]].concat();
    for damaged in flipped.chain(truncated).chain([[&whole[..], &[0]].concat(), huge_length]) {
        issued[1].der = damaged.into();
        assert_eq!(verdict(issued[0].roots(), &issued), NEITHER, "{:?}", issued[1].der);
    }
}

/// Presents the certificate of `owner` and signs with the key of `signer`.
fn identity(owner: &Issued, signer: &Issued) -> Arc<SingleCertAndKey> {
    let key = PROVIDER.key_provider.load_private_key(signer.private_key()).unwrap();
    Arc::new(CertifiedKey::new(vec![owner.der.clone()], key).into())
}

/// Whether a whole handshake succeeds.
fn connects(
    version: &'static SupportedProtocolVersion,
    client: ClientConfig,
    (verifier, identity): (ClientVerifier, Arc<SingleCertAndKey>),
    name: &'static str,
) -> bool {
    let builder = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER));
    let builder = builder.with_protocol_versions(&[version]).unwrap();
    let server = builder.with_client_cert_verifier(Arc::new(verifier)).with_cert_resolver(identity);
    let mut server = Connection::from(ServerConnection::new(Arc::new(server)).unwrap());
    let mut client =
        Connection::from(ClientConnection::new(Arc::new(client), name.try_into().unwrap()).unwrap());
    (0..2).all(|_| pass(&mut client, &mut server) && pass(&mut server, &mut client))
        && !client.is_handshaking()
        && !server.is_handshaking()
}

fn pass(from: &mut Connection, to: &mut Connection) -> bool {
    let mut bytes: Vec<u8> = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut bytes).unwrap();
    }
    let mut rest = bytes.as_slice();
    while !rest.is_empty() {
        to.read_tls(&mut rest).unwrap();
        if to.process_new_packets().is_err() {
            return false;
        }
    }
    true
}

#[test]
fn a_client_needs_the_key_of_its_certificate() {
    let ca = issue(0, &[Ca], None);
    let (server, user) = (issue(1, &[], Some(&ca)), issue(1, &[Version1], Some(&ca)));
    let mandatory = || ClientVerifier::new(ca.roots()).unwrap();
    let client = |own| Trust::roots(ca.roots()).builder().with_client_cert_resolver(own);
    let anonymous = || Trust::roots(ca.roots()).anonymous();
    for version in [&TLS12, &TLS13] {
        let connects =
            |client, verifier| connects(version, client, (verifier, identity(&server, &server)), "localhost");
        assert!(connects(client(resolver(vec![user.der.clone()], user.private_key()).unwrap()), mandatory()));
        assert!(!connects(client(identity(&user, &server)), mandatory()));
        assert!(!connects(client(identity(&user, &server)), mandatory().optional()));
        assert!(!connects(anonymous(), mandatory()));
        assert!(connects(anonymous(), mandatory().optional()));
    }
    let mismatch = certified_key(vec![user.der.clone()], server.private_key());
    assert!(matches!(mismatch, Err(Error::InconsistentKeys(_))));
}

#[test]
fn a_server_needs_its_ca_its_name_and_except_for_probes_its_key() {
    let ca = issue(0, &[Ca], None);
    let (server, old) = (issue(1, &[Ca], Some(&ca)), issue(1, &[Version1], Some(&ca)));
    for version in [&TLS12, &TLS13] {
        for (row, (trust, owner, signer, name, expected)) in [
            (Trust::roots(ca.roots()), &server, &server, "localhost", true),
            (Trust::roots(ca.roots()), &server, &server, "example.com", false),
            (Trust::roots(ca.roots()), &server, &old, "localhost", false),
            (Trust::roots(server.roots()), &server, &server, "localhost", true),
            (Trust::roots(server.roots()), &server, &server, "example.com", false),
            (Trust::roots(server.roots()), &server, &old, "localhost", false),
            (Trust::none(), &server, &server, "localhost", false),
            (Trust::insecure(), &old, &old, "example.com", true),
            (Trust::insecure(), &old, &server, "localhost", false),
            (Trust::insecure_unparsed(), &old, &server, "localhost", true),
        ]
        .into_iter()
        .enumerate()
        {
            let server = (ClientVerifier::new(ca.roots()).unwrap().optional(), identity(owner, signer));
            assert_eq!(connects(version, trust.anonymous(), server, name), expected, "row {row}");
        }
    }
}
