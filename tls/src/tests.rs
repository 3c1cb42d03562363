//! A client of this crate and a server of the library, without sockets.

use std::path::Path;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair,
    PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ServerConfig, ServerConnection};

use crate::{Content, Goodbye, Handshake, Keys, Options, Records};

struct Pems {
    certificate: String,
    key: String,
}

struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new() -> Authority {
        let mut own = CertificateParams::new([]).unwrap();
        own.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Authority(
            CertifiedIssuer::self_signed(
                own,
                KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap(),
            )
            .unwrap(),
        )
    }

    fn certify(&self, names: &[&str], common_name: &str) -> Pems {
        let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut wanted = CertificateParams::new(names).unwrap();
        wanted.distinguished_name.push(DnType::CommonName, common_name);
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = wanted.signed_by(&key, &self.0).unwrap().pem();
        Pems { certificate, key: key.serialize_pem() }
    }
}

fn server(pems: &Pems) -> ServerConnection {
    let chain =
        CertificateDer::pem_slice_iter(pems.certificate.as_bytes()).map(Result::unwrap).collect();
    let key = PrivateKeyDer::from_pem_slice(pems.key.as_bytes()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let key = provider.key_provider.load_private_key(key).unwrap();
    let server = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap();
    let own = SingleCertAndKey::from(CertifiedKey::new(chain, key));
    let server = server.with_no_client_auth().with_cert_resolver(Arc::new(own));
    ServerConnection::new(Arc::new(server)).unwrap()
}

/// Both sides talk until they agree. The client reads no more than it says.
fn agree(
    written: &str,
    host: &str,
    server: &mut ServerConnection,
) -> std::io::Result<(Keys, Option<Vec<u8>>, Vec<u8>)> {
    let client = Options::take_out(written).unwrap().1.client().unwrap();
    let mut handshake = Handshake::new(client, host).unwrap();
    let (mut there, mut back) = (Vec::new(), Vec::new());
    while !handshake.is_over() {
        handshake.write(&mut there)?;
        let mut sent = there.as_slice();
        while !sent.is_empty() {
            server.read_tls(&mut sent)?;
            server.process_new_packets().map_err(std::io::Error::other)?;
        }
        there.clear();
        while server.wants_write() {
            server.write_tls(&mut back)?;
        }
        if !handshake.is_over() {
            let wanted = handshake.wants();
            let read: Vec<_> = back.drain(..wanted).collect();
            handshake.take(&read)?;
        }
    }
    let (keys, end_point) = handshake.finish()?;
    Ok((keys, end_point, back))
}

fn options(folder: &Path, mode: &str, root: &str) -> String {
    std::fs::write(folder.join("root.crt"), root).unwrap();
    format!("sslmode={mode} sslrootcert={}", folder.join("root.crt").display())
}

#[test]
fn what_is_sent_arrives_also_when_another_process_goes_on() {
    let folder = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let mut server = server(&authority.certify(&["db.example"], "x"));
    let written = options(folder.path(), "verify-full", &authority.0.pem());
    let (keys, end_point, mut incoming) = agree(&written, "db.example", &mut server).unwrap();
    assert_eq!(end_point.map(|hash| hash.len()), Some(32));

    let mut records = Records::new(keys).unwrap();
    for round in 0..3_u8 {
        let question = vec![round; 40_000];
        let mut sent = Vec::new();
        records.encrypt(&question, &mut sent).unwrap();
        assert!(!sent.windows(50).any(|bytes| bytes == &question[..50]));
        let mut sent = sent.as_slice();
        let mut arrived = Vec::new();
        while !sent.is_empty() {
            server.read_tls(&mut sent).unwrap();
            server.process_new_packets().unwrap();
            let mut piece = vec![0; 40_000];
            while let Ok(length @ 1..) = std::io::Read::read(&mut server.reader(), &mut piece) {
                arrived.extend_from_slice(&piece[..length]);
            }
        }
        assert!(arrived == question);

        std::io::Write::write_all(&mut server.writer(), &[round; 100]).unwrap();
        while server.wants_write() {
            server.write_tls(&mut incoming).unwrap();
        }
        let mut answer = Vec::new();
        while let Some(length) = Records::length(&incoming) {
            let mut record: Vec<_> = incoming.drain(..length).collect();
            match records.decrypt(&mut record).unwrap() {
                Content::Data(data) => answer.extend_from_slice(data),
                Content::Nothing => {}
                Content::End => panic!("the server closes"),
            }
        }
        assert_eq!(answer, [round; 100]);
        let goodbye = Goodbye::with_keys(Some(records.keys().clone())).unwrap();
        let last = Goodbye::from_words(goodbye.to_words());
        assert_eq!(last.bytes(), goodbye.bytes());
        if round == 2 {
            let mut sent = last.bytes();
            server.read_tls(&mut sent).unwrap();
            server.process_new_packets().unwrap();
            let mut arrived = [0; 10];
            let length = std::io::Read::read(&mut server.reader(), &mut arrived).unwrap();
            assert_eq!(arrived[..length], [b'X', 0, 0, 0, 4]);
        }
        let handed_on = records.keys().to_bytes();
        records = Records::new(Keys::from_bytes(&handed_on).unwrap()).unwrap();
    }
    assert!(!records.are_worn());
    let mut much_used = records.keys().to_bytes();
    much_used[Keys::LENGTH - 8..].copy_from_slice(&(1_u64 << 24).to_ne_bytes());
    assert!(Records::new(Keys::from_bytes(&much_used).unwrap()).unwrap().are_worn());
    let mut forged = vec![23, 3, 3, 0, 32];
    forged.extend([0; 32]);
    assert!(records.decrypt(&mut forged).is_err());
}

#[test]
fn each_sslmode_checks_what_it_says() {
    let folder = tempfile::tempdir().unwrap();
    let (authority, other) = (Authority::new(), Authority::new());
    let with_names = authority.certify(&["db.example", "10.0.0.1"], "x");
    let with_common_name = authority.certify(&[], "db.example");
    let (known, foreign) = (authority.0.pem(), other.0.pem());
    let own = with_names.certificate.clone();
    let cases = [
        ("verify-full", &known, "db.example", &with_names, true),
        ("verify-full", &known, "10.0.0.1", &with_names, true),
        ("verify-full", &known, "10.0.0.2", &with_names, false),
        ("verify-full", &known, "x", &with_names, false),
        ("verify-full", &known, "db.example", &with_common_name, true),
        ("verify-full", &known, "x.example", &with_common_name, false),
        ("verify-full", &own, "db.example", &with_names, true),
        ("verify-full", &own, "other.example", &with_names, false),
        ("verify-full", &foreign, "db.example", &with_names, false),
        ("verify-ca", &known, "other.example", &with_names, true),
        ("verify-ca", &foreign, "db.example", &with_names, false),
        ("require", &known, "other.example", &with_names, true),
        ("require", &foreign, "db.example", &with_names, false),
        ("prefer", &foreign, "db.example", &with_names, true),
    ];
    for (mode, root, host, pems, is_accepted) in cases {
        let written = options(folder.path(), mode, root);
        let outcome = agree(&written, host, &mut server(pems));
        assert_eq!(outcome.is_ok(), is_accepted, "{mode} {host}: {:?}", outcome.err());
    }
    let without_root = agree("sslmode=require", "other.example", &mut server(&with_names));
    assert!(without_root.is_ok());
}

/// Runs commands of `openssl` in a folder.
fn openssl(folder: &Path, commands: &[&str]) {
    for command in commands {
        let mut openssl = std::process::Command::new("openssl");
        let output = openssl.args(command.split(' ')).current_dir(folder).output().unwrap();
        assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

/// Writes `name`.crt and `name`.key. Without extensions, OpenSSL before 3.2 makes an X.509 version 1
/// certificate, as in the recipe of PostgreSQL's manual.
fn issue(folder: &Path, name: &str, common_name: &str, issuer: &str, extensions: &str) {
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";
    let signer = match issuer == name {
        true => format!("-signkey {name}.key"),
        false => format!("-CA {issuer}.crt -CAkey {issuer}.key -CAcreateserial"),
    };
    std::fs::write(folder.join("extensions"), extensions).unwrap();
    let file = if extensions.is_empty() { "" } else { " -extfile extensions" };
    let request =
        format!("req -new -nodes {key} -keyout {name}.key -out csr -subj /CN={common_name}");
    openssl(folder, &[&request, &format!("x509 -req -in csr {signer} -out {name}.crt{file}")]);
}

/// What a client that trusts root.crt says to a server with this chain of certificates.
fn verdict(folder: &Path, mode: &str, host: &str, chain: &[&str]) -> Result<(), String> {
    let read = |name: String| std::fs::read_to_string(folder.join(name)).unwrap();
    let certificate = chain.iter().map(|name| read(format!("{name}.crt"))).collect();
    let pems = Pems { certificate, key: read(format!("{}.key", chain[0])) };
    let written = format!("sslmode={mode} sslrootcert={}", folder.join("root.crt").display());
    agree(&written, host, &mut server(&pems)).map(drop).map_err(|error| error.to_string())
}

const AUTHORITY: &str = "basicConstraints=critical,CA:true";

#[test]
fn version_1_certificates_are_verified() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    for (name, common_name, issuer, extensions) in [
        ("root", "root", "root", AUTHORITY),
        ("namesake", "root", "namesake", AUTHORITY),
        ("middle", "middle", "root", "basicConstraints=critical,CA:true,pathlen:0"),
        ("too_deep", "too_deep", "middle", AUTHORITY),
        ("direct", "db.example", "root", ""),
        ("wildcard", "*.example", "root", ""),
        ("below_middle", "db.example", "middle", ""),
        ("below_too_deep", "db.example", "too_deep", ""),
        ("below_server", "db.example", "wildcard", ""),
        ("below_namesake", "db.example", "namesake", ""),
    ] {
        issue(folder, name, common_name, issuer, extensions);
    }
    let cases: [(&str, &str, &[&str], bool); 12] = [
        ("verify-full", "db.example", &["direct"], true),
        ("verify-full", "other.example", &["direct"], false),
        ("verify-ca", "other.example", &["direct"], true),
        ("verify-full", "db.example", &["wildcard"], true),
        ("verify-full", "a.db.example", &["wildcard"], false),
        ("verify-full", "db.example", &["below_middle", "middle"], true),
        ("verify-ca", "db.example", &["below_middle"], false),
        ("verify-ca", "db.example", &["below_too_deep", "too_deep", "middle"], false),
        ("verify-ca", "db.example", &["below_server", "wildcard"], false),
        ("verify-ca", "db.example", &["below_namesake", "namesake"], false),
        ("require", "db.example", &["below_namesake"], false),
        ("prefer", "db.example", &["below_namesake"], true),
    ];
    for (mode, host, chain, is_accepted) in cases {
        let outcome = verdict(folder, mode, host, chain);
        assert_eq!(outcome.is_ok(), is_accepted, "{mode} {host} {chain:?}: {outcome:?}");
    }
    let client = |key: &str| {
        let (certificate, key) = (Some(folder.join("direct.crt")), Some(folder.join(key)));
        Options { certificate, key, ..Options::default() }.client()
    };
    assert!(client("direct.key").is_ok());
    assert!(client("wildcard.key").is_err());
}

#[test]
fn revoked_certificates_are_refused() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let named = "subjectAltName=DNS:db.example";
    issue(folder, "root", "root", "root", AUTHORITY);
    issue(folder, "middle", "middle", "root", AUTHORITY);
    issue(folder, "good", "good", "root", named);
    issue(folder, "stolen", "stolen", "root", named);
    issue(folder, "old", "db.example", "root", "");
    issue(folder, "below_middle", "below", "middle", named);
    let config =
        "[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\ndefault_crl_days=1";
    std::fs::write(folder.join("ca.conf"), config).unwrap();
    std::fs::write(folder.join("index"), "").unwrap();
    let check = |chain: &[&str]| verdict(folder, "verify-full", "db.example", chain);
    assert_eq!(check(&["stolen"]), Ok(()));
    for action in ["-revoke stolen.crt", "-revoke old.crt", "-gencrl -out root.crl"] {
        openssl(
            folder,
            &[&format!("ca -config ca.conf -cert root.crt -keyfile root.key {action}")],
        );
    }
    assert_eq!(check(&["good"]), Ok(()));
    assert!(check(&["stolen"]).unwrap_err().contains("Revoked"));
    assert!(check(&["old"]).unwrap_err().contains("Revoked"));
    let without_list = check(&["below_middle", "middle"]).unwrap_err();
    assert!(without_list.contains("UnknownRevocationStatus"), "{without_list}");
    let future = "-crl_lastupdate 20900101000000Z -crl_nextupdate 20910101000000Z";
    openssl(
        folder,
        &[&format!(
            "ca -config ca.conf -cert root.crt -keyfile root.key -gencrl -out root.crl {future}"
        )],
    );
    assert!(check(&["good"]).unwrap_err().contains("UnknownRevocationStatus"));
    std::fs::write(folder.join("root.crl"), "damaged").unwrap();
    let root = Some(folder.join("root.crt"));
    let damaged = Options { mode: Some(crate::Mode::Require), root, ..Options::default() }.client();
    assert!(damaged.unwrap_err().to_string().contains("root.crl"));
}

#[test]
fn limits_of_authorities_hold_for_version_3_certificates() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let (named, unnamed) = ("subjectAltName=DNS:db.example", "basicConstraints=CA:false");
    let only = |name| format!("{AUTHORITY}\nnameConstraints=critical,permitted;DNS:{name}");
    let usage = |usage| format!("{AUTHORITY}\nkeyUsage=critical,{usage}");
    issue(folder, "root", "root", "root", AUTHORITY);
    let is_accepted = |authority: &str, common_name, extensions| {
        issue(folder, "middle", "middle", "root", authority);
        issue(folder, "server", common_name, "middle", extensions);
        verdict(folder, "verify-full", "db.example", &["server", "middle"]).is_ok()
    };
    assert!(is_accepted(&only("example"), "x", named));
    assert!(is_accepted(&usage("keyCertSign"), "db.example", unnamed));
    let wrong = [
        is_accepted(&only("other"), "db.example", unnamed),
        is_accepted(&usage("digitalSignature"), "x", named),
        is_accepted(AUTHORITY, "other.example/CN=db.example", unnamed),
    ];
    assert_eq!(wrong, [false; 3]);
}
