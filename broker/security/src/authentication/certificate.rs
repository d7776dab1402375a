//! The TLS provider: the role is the common name of the client's certificate, which the handshake
//! has verified.

use super::{AuthFailureReason, VerifiedIdentity, identity};
use tokio_rustls::rustls::pki_types::CertificateDer;
use vela_engine::principal::PeerCertificate;
use yasna::models::TaggedDerValue;
use yasna::tags::{TAG_IA5STRING, TAG_PRINTABLESTRING, TAG_TELETEXSTRING, TAG_UTF8STRING};

/// The attribute type `commonName` (RFC 4519).
const COMMON_NAME: [u64; 4] = [2, 5, 4, 3];

pub(super) fn verify(
    certificate: Option<&PeerCertificate>,
) -> Result<VerifiedIdentity, AuthFailureReason> {
    let der = CertificateDer::from(&*certificate.ok_or(AuthFailureReason::NoCredentials)?.0);
    let certificate =
        webpki::EndEntityCert::try_from(&der).map_err(|_| AuthFailureReason::Malformed)?;
    let name = common_name(certificate.subject()).map_err(|_| AuthFailureReason::Malformed)?;
    let name = name.ok_or(AuthFailureReason::InvalidRole)?;
    identity(
        str::from_utf8(name.value()).map_err(|_| AuthFailureReason::InvalidRole)?,
        None,
    )
}

/// Returns the last common name in a certificate subject, as Pulsar does. `subject` has no outer
/// SEQUENCE.
fn common_name(subject: &[u8]) -> yasna::ASN1Result<Option<TaggedDerValue>> {
    let subject =
        yasna::construct_der(|der| der.write_sequence(|names| names.next().write_der(subject)));
    let mut last = None;
    let mut attribute = |reader: yasna::BERReader<'_, '_>| {
        reader.read_sequence(|pair| {
            let (kind, value) = (pair.next().read_oid()?, pair.next().read_tagged_der()?);
            if *kind.components() == COMMON_NAME {
                last = Some(value);
            }
            Ok(())
        })
    };
    yasna::parse_ber(&subject, |names| {
        names.read_sequence_of(|name| name.read_set_of(&mut attribute))
    })?;
    // Accept only UTF-8 and ASCII strings. The bytes of other string types could spell another
    // client's role.
    Ok(last.filter(|value| match value.tag() {
        TAG_UTF8STRING => true,
        TAG_PRINTABLESTRING | TAG_IA5STRING | TAG_TELETEXSTRING => value.value().is_ascii(),
        _ => false,
    }))
}
