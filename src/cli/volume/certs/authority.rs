//! The certificate authority of a cluster, which signs the certificates of its machines.
//!
//! Each machine gets two identities: one for its etcd member, and one with which its mount connects
//! to etcd. Both are signed directly by the authority, whose certificate is self-signed.

use std::time::Duration;

use cairnfs_base::runtime::{Clock, SystemClock};
use cairnfs_base::types::error::{Result, failed};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};

/// The folder with the authority's key and the list of machines. No machine needs it.
pub(super) const FOLDER: &str = "authority";
/// The lifetime of the authority's certificate. etcd reads it only at startup, so it must outlast
/// many renewals of the machines' certificates.
pub(super) const LIFETIME: Duration = Duration::from_hours(30 * 365 * 24);
/// Allows for a machine whose clock is behind.
const BACKDATING: Duration = Duration::from_hours(24);

/// A certificate and its key, in PEM form.
pub(super) struct Identity {
    pub certificate: String,
    pub key: String,
}

/// The key that signs a cluster's certificates, and the parameters of its own certificate.
pub(super) struct Authority {
    params: CertificateParams,
    key: KeyPair,
}

/// Generates a P-256 key. Some builds of etcd compute other curves so slowly that a few handshakes
/// stall them.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Returns the parameters of a certificate for the host `names`, valid from now for `lifetime`.
fn certificate_params(
    names: Vec<String>,
    subject: &str,
    lifetime: Duration,
) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(names).map_err(failed)?;
    let now = rcgen::date_time_ymd(1970, 1, 1)
        + Duration::from_secs(SystemClock.now().seconds.unsigned_abs());
    params.not_before = now - BACKDATING;
    params.not_after = now + lifetime;
    // Once etcd has users, its JSON gateway rejects a certificate with a common name.
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, subject);
    Ok(params)
}

impl Authority {
    /// Loads an authority from its `key` in PEM form, or creates a new one if there is no key.
    pub fn new(cluster: &str, key: Option<&str>) -> Result<Self> {
        let key = key.map_or_else(new_key, KeyPair::from_pem).map_err(failed)?;
        let mut params =
            certificate_params(Vec::new(), &format!("Cairn cluster {cluster}"), LIFETIME)?;
        // A path length of zero forbids intermediate authorities.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(Self { params, key })
    }

    /// Returns the authority's self-signed certificate and its key.
    pub fn identity(&self) -> Result<Identity> {
        let certificate = self.params.self_signed(&self.key).map_err(failed)?.pem();
        Ok(Identity { certificate, key: self.key.serialize_pem() })
    }

    /// Issues the identity of an etcd member. The member is also a client, of its peers and of its
    /// own gateway, which it reaches on loopback.
    pub fn for_etcd(&self, name: &str, address: &str, lifetime: Duration) -> Result<Identity> {
        let mut names = ["localhost", "127.0.0.1", "::1"].map(String::from).to_vec();
        names.retain(|other| other != address);
        names.insert(0, address.to_owned());
        let mut params = certificate_params(names, &format!("etcd on {name}"), lifetime)?;
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        self.issue(params)
    }

    /// Issues the identity with which a mount reaches etcd.
    pub fn for_node(&self, name: &str, lifetime: Duration) -> Result<Identity> {
        self.issue(certificate_params(Vec::new(), &format!("Cairn on {name}"), lifetime)?)
    }

    fn issue(&self, mut params: CertificateParams) -> Result<Identity> {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        params.use_authority_key_identifier_extension = true;

        let key = new_key().map_err(failed)?;
        let issuer = Issuer::from_params(&self.params, &self.key);
        let certificate = params.signed_by(&key, &issuer).map_err(failed)?.pem();
        Ok(Identity { certificate, key: key.serialize_pem() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_authority_has_a_p256_key_and_an_older_one_still_loads() {
        let new = Authority::new("c", None).unwrap();
        assert_eq!(new.key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);

        let old_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
        let old = Authority::new("c", Some(&old_key.serialize_pem())).unwrap();
        assert_eq!(old.key.algorithm(), &rcgen::PKCS_ECDSA_P384_SHA384);
    }
}
