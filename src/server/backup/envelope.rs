//! Compression, encryption and authentication of one object.
//!
//! ```text
//! plaintext  "metcdbk1" | 0 | key ID: 0 | BLAKE3 of name and body: 32 | body | 16 zeros
//! encrypted  "metcdbk1" | 1 | key ID: 8 | random salt: 32             | AES-256-GCM of the body | tag: 16
//! body       content length: u32 (little endian) | LZ4 block
//! ```
//!
//! Each encrypted object has its own key, derived from the secret and the salt, so the nonce is constant. The name is associated data: an
//! object that is moved to another name fails authentication.

use std::path::Path;

use bytes::Bytes;
use metcd_setup::tls::PeerSecret;
use rand::RngExt as _;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use super::BackupError;

const MAGIC: &[u8; 8] = b"metcdbk1";
const HEADER_BYTES: usize = 8 + 1 + 8 + 32;
const TAG_BYTES: usize = 16;
/// Above the size of any object: a part, or a batch of changes with one entry of the largest size.
pub(super) const MAX_OBJECT_BYTES: usize = 256 << 20;
/// LZ4 cannot compress by a larger factor.
const MAX_RATIO: usize = 255;

/// The keys of `backup.key_file`. The first key encrypts, and all keys decrypt. Without keys, objects are plaintext.
#[derive(Clone, Default)]
pub(super) struct Keys(Vec<Key>);

#[derive(Clone)]
struct Key {
    id: [u8; 8],
    secret: [u8; 32],
}

impl Key {
    fn cipher(&self, salt: &[u8; 32]) -> Result<LessSafeKey, BackupError> {
        let key = UnboundKey::new(&AES_256_GCM, blake3::keyed_hash(&self.secret, salt).as_bytes());
        key.map(LessSafeKey::new).map_err(cipher_failed)
    }
}

fn cipher_failed(_: ring::error::Unspecified) -> BackupError {
    BackupError::Local("AES-256-GCM failed".to_owned())
}

/// Compressed content that has no name yet.
pub(super) struct Compressed(Vec<u8>);

impl Compressed {
    pub(super) fn new(content: &[u8]) -> Compressed {
        Compressed(lz4_flex::block::compress_prepend_size(content))
    }

    /// Returns the size of the object.
    pub(super) fn sealed_bytes(&self) -> u64 {
        (HEADER_BYTES + self.0.len() + TAG_BYTES) as u64
    }
}

impl Keys {
    pub(super) fn read(file: &Path) -> Result<Keys, BackupError> {
        let failed = |error: &dyn std::fmt::Display| BackupError::Local(format!("backup key {}: {error}", file.display()));
        let text = metcd_client::text::read_file(file).map_err(|error| failed(&error))?;
        Ok(Keys::of(&PeerSecret::read_all(&text).map_err(|error| failed(&error))?))
    }

    pub(super) fn of(secrets: &[PeerSecret]) -> Keys {
        let key = |secret: &PeerSecret| {
            let [a, b, c, d, e, f, g, h, ..] = secret.derive("metcd 2026-12 backup key ID");
            Key {
                id: [a, b, c, d, e, f, g, h],
                secret: secret.derive("metcd 2026-12 backup encryption"),
            }
        };
        Keys(secrets.iter().map(key).collect())
    }

    /// Returns the object with the name `name`.
    pub(super) fn seal(&self, name: &str, Compressed(body): &Compressed) -> Result<Bytes, BackupError> {
        let mut object = Vec::with_capacity(HEADER_BYTES + body.len() + TAG_BYTES);
        object.extend_from_slice(MAGIC);
        let Some(key) = self.0.first() else {
            for field in [&[0; 9][..], checksum(name, body).as_bytes(), body, &[0; TAG_BYTES]] {
                object.extend_from_slice(field);
            }
            return Ok(object.into());
        };
        let salt: [u8; 32] = rand::rng().random();
        for field in [&[1][..], &key.id, &salt, body] {
            object.extend_from_slice(field);
        }
        let tag = key
            .cipher(&salt)?
            .seal_in_place_separate_tag(nonce(), Aad::from(name), &mut object[HEADER_BYTES..]);
        object.extend_from_slice(tag.map_err(cipher_failed)?.as_ref());
        Ok(object.into())
    }

    /// Authenticates an object and returns its content.
    pub(super) fn open(&self, name: &str, object: &[u8]) -> Result<Vec<u8>, BackupError> {
        let altered = || BackupError::corrupted(name, "is truncated or altered");
        let (header, rest) = object.split_first_chunk::<HEADER_BYTES>().ok_or_else(altered)?;
        let (start, salt) = header.split_last_chunk::<32>().ok_or_else(altered)?;
        let (&is_encrypted, id) = start.strip_prefix(MAGIC).and_then(<[u8]>::split_first).ok_or_else(altered)?;
        let wrong_key = |problem| {
            Err(BackupError::WrongKey {
                name: name.to_owned(),
                problem,
            })
        };
        match (is_encrypted, self.0.iter().find(|key| key.id == id)) {
            (0, _) => {
                let body = rest.strip_suffix(&[0; TAG_BYTES]).ok_or_else(altered)?;
                if id != [0; 8] || checksum(name, body) != *salt {
                    return Err(altered());
                }
                if !self.0.is_empty() {
                    return wrong_key("is not encrypted, but a key is set: omit the key, or use a new prefix for an encrypted backup");
                }
                decompress(body).ok_or_else(altered)
            }
            (1, Some(key)) => {
                let mut rest = rest.to_vec();
                let body = key.cipher(salt)?.open_in_place(nonce(), Aad::from(name), &mut rest);
                decompress(body.map_err(|_| altered())?).ok_or_else(altered)
            }
            (1, None) if self.0.is_empty() => wrong_key("is encrypted: specify the key with --key-file or backup.key_file"),
            (1, None) => wrong_key("is encrypted with another key, or altered: add the key that wrote it to the key file"),
            _ => Err(altered()),
        }
    }
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

fn checksum(name: &str, body: &[u8]) -> blake3::Hash {
    blake3::Hasher::new().update(name.as_bytes()).update(&[0]).update(body).finalize()
}

pub(super) fn decompress(body: &[u8]) -> Option<Vec<u8>> {
    let (length, block) = body.split_first_chunk()?;
    let length = u32::from_le_bytes(*length) as usize;
    if length > MAX_OBJECT_BYTES.min(block.len().saturating_mul(MAX_RATIO)) {
        return None;
    }
    lz4_flex::block::decompress(block, length)
        .ok()
        .filter(|content| content.len() == length)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTENT: &[u8] = b"a secret value, a secret value, a secret value";

    fn sealed(keys: &Keys) -> Bytes {
        keys.seal("changes/1", &Compressed::new(CONTENT)).unwrap()
    }

    #[test]
    fn each_changed_byte_each_truncation_and_a_new_name_are_detected() {
        for keys in [Keys::default(), Keys::of(&[PeerSecret::random()])] {
            let object = sealed(&keys);
            assert_eq!(object.len() as u64, Compressed::new(CONTENT).sealed_bytes());
            assert_eq!(keys.open("changes/1", &object).unwrap(), CONTENT);
            assert!(keys.open("changes/2", &object).unwrap_err().is_defect());
            for at in 0..object.len() {
                let mut altered = object.to_vec();
                altered[at] ^= 1;
                let error = keys.open("changes/1", &altered).unwrap_err();
                assert!(error.to_string().contains("changes/1"), "byte {at}: {error}");
                assert!(keys.open("changes/1", &object[..at]).unwrap_err().is_defect(), "length {at}");
            }
        }
    }

    #[test]
    fn only_a_listed_key_opens_an_encrypted_object() {
        let (old, new) = (PeerSecret::random(), PeerSecret::random());
        let object = sealed(&Keys::of(std::slice::from_ref(&old)));
        assert!(!object.windows(6).any(|window| window == b"secret"));
        let error = |keys: Keys, object: &[u8]| keys.open("changes/1", object).unwrap_err().to_string();
        assert!(error(Keys::default(), &object).contains("--key-file"));
        assert!(error(Keys::of(std::slice::from_ref(&new)), &object).contains("another key"));
        assert!(error(Keys::of(std::slice::from_ref(&new)), &sealed(&Keys::default())).contains("is not encrypted"));
        assert_eq!(Keys::of(&[new, old]).open("changes/1", &object).unwrap(), CONTENT);
    }

    #[test]
    fn content_with_the_highest_compression_ratio_is_accepted() {
        for content in [Vec::new(), vec![0; 1 << 20]] {
            assert_eq!(decompress(&Compressed::new(&content).0), Some(content));
        }
        assert_eq!(decompress(&[0xff, 0xff, 0xff, 0x0f, 0]), None);
    }
}
