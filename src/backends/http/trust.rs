//! Trusts the certificates in a `ca` file as curl does.
//!
//! rustls alone differs in two ways. It rejects a server's own certificate if that is marked as an
//! authority, which `openssl req -x509` does by default. It also ignores the common name.

use std::path::Path;
use std::sync::Arc;

use cairnfs_base::types::error::{Result, usage};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use x509_parser::certificate::X509Certificate;

/// The certificates of one PEM file. Each is trusted as an authority, and as a server's own.
#[derive(Debug)]
pub struct Trust {
    certificates: Vec<CertificateDer<'static>>,
    verifier: Arc<WebPkiServerVerifier>,
}

fn parse<'c>(certificate: &'c CertificateDer<'_>) -> Result<X509Certificate<'c>, Error> {
    let parsed = x509_parser::parse_x509_certificate(certificate);
    let (_rest, certificate) = parsed.map_err(|_| CertificateError::BadEncoding)?;
    Ok(certificate)
}

/// Returns whether the certificate's common name is `name`. It counts only in a certificate without
/// alternative names.
fn has_common_name(certificate: &X509Certificate<'_>, name: &ServerName<'_>) -> bool {
    if !matches!(certificate.subject_alternative_name(), Ok(None)) {
        return false;
    }
    let Some(attribute) = certificate.subject().iter_common_name().last() else { return false };
    attribute.as_str().is_ok_and(|common_name| common_name.eq_ignore_ascii_case(&name.to_str()))
}

impl Trust {
    /// Reads a PEM file. The text of an error is meant to follow the file's name in a message.
    pub fn read(path: &Path) -> Result<Self> {
        let pem = std::fs::read(path).map_err(|error| usage(format!(": {error}")))?;
        let no_certificate = || usage(" has no certificate in PEM form");
        let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
        let certificates = certificates.map_err(|_| no_certificate())?;

        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build();
        Ok(Self { certificates, verifier: verifier.map_err(|_| no_certificate())? })
    }

    /// Returns a client's configuration. `identity` has its certificate and key in PEM form.
    /// Returns `None` if they are invalid.
    pub(super) fn into_config(self, identity: Option<&[u8]>) -> Option<ClientConfig> {
        let builder =
            ClientConfig::builder().dangerous().with_custom_certificate_verifier(Arc::new(self));
        let mut config = match identity {
            None => builder.with_no_client_auth(),
            Some(pem) => {
                let chain = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().ok()?;
                let key = PrivateKeyDer::from_pem_slice(pem).ok()?;
                builder.with_client_auth_cert(chain, key).ok()?
            }
        };
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Some(config)
    }

    /// Checks the certificates with which `host` has completed a handshake.
    pub fn verify_chain(&self, host: &str, chain: Vec<Vec<u8>>) -> Result<(), Error> {
        let chain: Vec<CertificateDer<'_>> = chain.into_iter().map(Into::into).collect();
        let (end_entity, intermediates) =
            chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        let name = ServerName::try_from(host).map_err(|_| Error::UnsupportedNameType)?;
        self.verify_server_cert(end_entity, intermediates, &name, &[], UnixTime::now()).map(drop)
    }
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verdict = if self.certificates.contains(end_entity) {
            // The server's own certificate is trusted, so only its dates and its name are checked.
            let validity = parse(end_entity)?.validity().clone();
            let now = now.as_secs().cast_signed();
            if now < validity.not_before.timestamp() {
                return Err(CertificateError::NotValidYet.into());
            } else if now > validity.not_after.timestamp() {
                return Err(CertificateError::Expired.into());
            }
            verify_server_name(&ParsedCertificate::try_from(end_entity)?, name)
        } else {
            // The standard verifier checks the name last, so a name error means that the chain is
            // otherwise valid.
            self.verifier.verify_server_cert(end_entity, intermediates, name, ocsp, now).map(drop)
        };

        // A name mismatch is forgiven if the host is the certificate's common name.
        match verdict {
            Err(Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if has_common_name(&parse(end_entity)?, name) => {}
            verdict => verdict?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}
