//! Checks of a certificate chain that rustls does not make.
//!
//! rustls accepts only X.509 version 3 certificates and version 2 revocation lists. The recipe in
//! PostgreSQL's manual and `openssl ca -gencrl` produce version 1 of both, and libpq accepts them.
//! Nor does rustls look at the key usage of an authority, or at whether a root has expired.

use rustls::CertificateError;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{CertificateRevocationList, X509Certificate, X509Version};
use x509_parser::time::ASN1Time;

use crate::certificate::{is_valid_at, read};

/// The largest number of intermediate certificates between a server's certificate and a root.
const MOST_INTERMEDIATES: usize = 6;

/// A server's certificate, followed by its issuers up to a trusted root. All signatures are verified.
pub struct Chain<'a> {
    certificates: Vec<X509Certificate<'a>>,
    algorithms: WebPkiSupportedAlgorithms,
    now: UnixTime,
}

impl<'a> Chain<'a> {
    /// Follows the signatures from `server` through `intermediates` to one of `roots`.
    pub fn build(
        server: &'a CertificateDer<'_>,
        intermediates: &'a [CertificateDer<'_>],
        roots: &'a [CertificateDer<'_>],
        algorithms: WebPkiSupportedAlgorithms,
        now: UnixTime,
    ) -> Result<Chain<'a>, CertificateError> {
        let mut last = read(server).ok_or(CertificateError::BadEncoding)?;
        let mut chain = Chain { certificates: Vec::new(), algorithms, now };
        while chain.certificates.len() <= MOST_INTERMEDIATES {
            let root = chain.issuer_among(roots, &last);
            let intermediate = chain.issuer_among(intermediates, &last);
            chain.certificates.push(last);
            if let Some(root) = root {
                chain.certificates.push(root);
                return Ok(chain);
            }
            last = intermediate.ok_or(CertificateError::UnknownIssuer)?;
        }
        Err(CertificateError::UnknownIssuer)
    }

    fn issuer_among(
        &self,
        candidates: &'a [CertificateDer<'_>],
        certificate: &X509Certificate<'_>,
    ) -> Option<X509Certificate<'a>> {
        candidates.iter().filter_map(read).find(|issuer| {
            let (signed, signature) = (&certificate.tbs_certificate, &certificate.signature_value);
            issuer.subject().as_raw() == certificate.issuer().as_raw()
                && is_valid_at(issuer, self.now)
                && self.is_signed_by(issuer, signed.as_ref(), &signature.data)
        })
    }

    /// Only the algorithms that rustls accepts in certificates can verify a signature here.
    fn is_signed_by(&self, issuer: &X509Certificate<'_>, signed: &[u8], signature: &[u8]) -> bool {
        let key = &issuer.public_key().subject_public_key.data;
        self.algorithms.all.iter().any(|it| it.verify_signature(key, signed, signature).is_ok())
    }

    /// Checks that the server's certificate is current, and that each issuer was allowed to sign.
    pub fn check_authorities(&self) -> Result<(), CertificateError> {
        let [server, issuers @ ..] = &self.certificates[..] else {
            return Err(CertificateError::UnknownIssuer);
        };
        if !is_valid_at(server, self.now) {
            return Err(CertificateError::Expired);
        }
        for (below, issuer) in issuers.iter().enumerate() {
            // A version 1 certificate cannot say that it is an authority; the root file says so for it.
            let is_old_root = below + 1 == issuers.len()
                && issuer.version() == X509Version::V1
                && issuer.subject().as_raw() == issuer.issuer().as_raw();
            if !issuer.is_ca() && !is_old_root {
                return Err(CertificateError::UnknownIssuer);
            }
            for extension in issuer.extensions() {
                let allows = match extension.parsed_extension() {
                    ParsedExtension::BasicConstraints(constraints) => {
                        constraints.path_len_constraint.is_none_or(|most| below <= most as usize)
                    }
                    ParsedExtension::KeyUsage(usage) => usage.key_cert_sign(),
                    ParsedExtension::ExtendedKeyUsage(usage) => usage.server_auth || usage.any,
                    // rustls applies them to alternative names, and nothing does to a common name.
                    ParsedExtension::NameConstraints(_) => {
                        matches!(server.subject_alternative_name(), Ok(Some(_)))
                            && server.version() == X509Version::V3
                    }
                    // libpq asks for no policy.
                    ParsedExtension::CertificatePolicies(_) => true,
                    _ => !extension.critical,
                };
                if !allows {
                    return Err(CertificateError::InvalidPurpose);
                }
            }
        }
        Ok(())
    }

    /// As in libpq, each issuer must have a current list, and no list may name a certificate of the chain.
    pub fn check_revocations(
        &self,
        lists: &[CertificateRevocationListDer<'_>],
    ) -> Result<(), CertificateError> {
        let lists: Vec<_> = lists.iter().filter_map(read_list).collect();
        for (certificate, issuer) in self.certificates.iter().zip(self.certificates.iter().skip(1))
        {
            let is_of_issuer = |list: &&CertificateRevocationList<'_>| {
                let (signed, signature) = (&list.tbs_cert_list, &list.signature_value);
                list.issuer().as_raw() == issuer.subject().as_raw()
                    && self.is_signed_by(issuer, signed.as_ref(), &signature.data)
            };
            let mut own: Vec<_> = lists.iter().filter(is_of_issuer).collect();
            if own.iter().any(|list| revokes(list, certificate)) {
                return Err(CertificateError::Revoked);
            }
            let now = self.now.as_secs() as i64;
            own.retain(|list| list.last_update().timestamp() <= now);
            if own.is_empty() {
                return Err(CertificateError::UnknownRevocationStatus);
            }
            let is_past = |time: ASN1Time| time.timestamp() < now;
            if own.iter().all(|list| list.next_update().is_some_and(is_past)) {
                return Err(CertificateError::ExpiredRevocationList);
            }
        }
        Ok(())
    }
}

/// Parses a revocation list.
pub fn read_list<'a>(
    list: &'a CertificateRevocationListDer<'_>,
) -> Option<CertificateRevocationList<'a>> {
    x509_parser::parse_x509_crl(list).ok().map(|(_, list)| list)
}

/// Whether a list names a certificate as revoked.
pub fn revokes(list: &CertificateRevocationList<'_>, certificate: &X509Certificate<'_>) -> bool {
    list.issuer().as_raw() == certificate.issuer().as_raw()
        && list.iter_revoked_certificates().any(|entry| *entry.serial() == certificate.serial)
}
