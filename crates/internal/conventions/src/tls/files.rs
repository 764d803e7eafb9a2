//! Reads certificates, keys and revocation lists from the contents of a file, in PEM or in DER.

use der::{Any, AnyRef, Decode as _, Tag, Tagged as _};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use super::elements::{split, split_sequence};
use crate::pem::{self, Block, PemError};

/// The reason why a file can't be used. The messages never quote a key.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// The file contains only part of a block.
    #[error(transparent)]
    Structure(#[from] PemError),
    /// The contents of the block that begins on this line are invalid.
    #[error("the PEM block that begins on line {0} is damaged: copy the file again")]
    Damaged(usize),
    /// The block that begins on this line has certificates in another format.
    #[error(
        "the PEM block that begins on line {0} is no plain CERTIFICATE: convert it with `openssl x509` or \
         `openssl pkcs7 -print_certs`"
    )]
    OtherFormat(usize),
    /// The key is protected by a password.
    #[error("the key is encrypted: decrypt it with `openssl pkey`")]
    Encrypted,
    /// The file has nothing of the wanted kind.
    #[error("there is no {0} in it, in PEM or DER format")]
    Missing(&'static str),
}

/// Returns the certificates in a file. There is at least one.
///
/// # Errors
/// Fails if there is none, or if any part of the file that may be one can't be read.
pub fn certificates(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let blocks = pem::blocks(file)?;
    let in_other_format = blocks
        .iter()
        .find(|block| block.label.ends_with(" CERTIFICATE") || block.label == "PKCS7");
    if let Some(block) = in_other_format {
        return Err(FileError::OtherFormat(block.line));
    }

    signed_items(file, &blocks, "CERTIFICATE")?.ok_or(FileError::Missing("certificate"))
}

/// Returns the revocation lists in a file. There is at least one.
///
/// # Errors
/// Fails if there is none, or if any part of the file that may be one can't be read.
pub fn revocation_lists(
    file: &[u8],
) -> Result<Vec<CertificateRevocationListDer<'static>>, FileError> {
    signed_items(file, &pem::blocks(file)?, "X509 CRL")?
        .ok_or(FileError::Missing("list of revoked certificates"))
}

/// Returns the first private key in a file.
///
/// # Errors
/// Fails if there is none, or if it is damaged or encrypted.
pub fn private_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, FileError> {
    let blocks = pem::blocks(file)?;
    let Some(block) = blocks
        .iter()
        .find(|block| block.label.ends_with("PRIVATE KEY"))
    else {
        return PrivateKeyDer::try_from(file.to_vec())
            .map_err(|_| FileError::Missing("private key"));
    };

    // The older format of encrypted keys has the usual label, and says so in a header.
    if block.label.starts_with("ENCRYPTED") || block.text.contains(",ENCRYPTED") {
        return Err(FileError::Encrypted);
    }
    let labelled: PrivateKeyDer<'static> = decode(block)?;

    // Some tools give a key the label of another format. As in Go, the contents count.
    Ok(PrivateKeyDer::try_from(labelled.secret_der().to_vec()).unwrap_or(labelled))
}

/// Returns the items in the blocks with this label, or the whole file if it is a signed item in DER.
fn signed_items<T>(file: &[u8], blocks: &[Block], label: &str) -> Result<Option<Vec<T>>, FileError>
where
    T: PemObject + From<Vec<u8>> + AsRef<[u8]>,
{
    if blocks.is_empty() && begins_with_signed_item(file) {
        return Ok(Some(vec![file.to_vec().into()]));
    }

    let mut items = Vec::new();
    for block in blocks.iter().filter(|block| block.label == label) {
        let item: T = decode(block)?;
        // A block that has lost some of its lines is still valid Base64.
        AnyRef::from_der(item.as_ref()).map_err(|_| FileError::Damaged(block.line))?;
        items.push(item);
    }
    Ok((!items.is_empty()).then_some(items))
}

fn decode<T: PemObject>(block: &Block) -> Result<T, FileError> {
    // The parser's errors quote the block, which may be a key.
    T::from_pem_slice(block.text.as_bytes()).map_err(|_| FileError::Damaged(block.line))
}

/// Returns whether a file has the outline of a certificate or a revocation list in DER, unlike a key or an archive.
fn begins_with_signed_item(file: &[u8]) -> bool {
    let items = split(file).unwrap_or_default();
    let Some(Ok(parts)) = items.first().map(split_sequence) else {
        return false;
    };
    let tags = parts.iter().map(Any::tag);
    tags.eq([Tag::Sequence, Tag::Sequence, Tag::BitString])
}
