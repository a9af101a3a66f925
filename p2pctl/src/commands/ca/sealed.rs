//! Encryption with a passphrase, as an armored age file (age-encryption.org/v1) with a scrypt stanza.

use super::passphrase::Passphrase;
use crate::error::Failure;
use age::{DecryptError, scrypt};

/// log2 of scrypt's cost, which amounts to about half a second and 128 MiB.
const WORK_FACTOR: u8 = 17;
/// The highest cost accepted when decrypting. The file states its own cost, so without a limit it could demand any amount of
/// memory.
const MAX_WORK_FACTOR: u8 = 20;

const ARMOR: &[u8] = b"-----BEGIN AGE ENCRYPTED FILE-----";
const MAGIC: &[u8] = b"age-encryption.org/v1";

/// Encrypts `bytes` with the passphrase.
pub(super) fn seal(bytes: &[u8], passphrase: &Passphrase) -> Result<String, Failure> {
    seal_with(bytes, passphrase, WORK_FACTOR)
}

fn seal_with(bytes: &[u8], passphrase: &Passphrase, work_factor: u8) -> Result<String, Failure> {
    let mut recipient = scrypt::Recipient::new(passphrase.secret());
    recipient.set_work_factor(work_factor);
    age::encrypt_and_armor(&recipient, bytes)
        .map_err(|error| Failure::other(format!("cannot encrypt the backup: {error}")))
}

/// Fails for anything but an age file, so that nobody is prompted for a passphrase in vain.
pub(super) fn check(sealed: &[u8]) -> Result<(), Failure> {
    let trimmed = sealed.trim_ascii_start();
    if trimmed.starts_with(ARMOR) || trimmed.starts_with(MAGIC) {
        return Ok(());
    }
    Err(Failure::other("not an age file, so not a backup made by `p2pctl ca backup`"))
}

/// Decrypts. The second attempt is for backups of earlier releases, which took a byte order mark as part of the passphrase.
pub(super) fn open(sealed: &[u8], passphrase: &Passphrase) -> Result<Vec<u8>, Failure> {
    check(sealed)?;
    open_with(sealed, passphrase)
        .or_else(|failure| open_with(sealed, &passphrase.with_bom()).map_err(|_| failure))
}

fn open_with(sealed: &[u8], passphrase: &Passphrase) -> Result<Vec<u8>, Failure> {
    let mut identity = scrypt::Identity::new(passphrase.secret());
    identity.set_max_work_factor(MAX_WORK_FACTOR);
    #[expect(clippy::wildcard_enum_match_arm, reason = "foreign, non-exhaustive enum")]
    age::decrypt(&identity, sealed.trim_ascii_start()).map_err(|error| match error {
        DecryptError::DecryptionFailed | DecryptError::KeyDecryptionFailed => {
            Failure::denied("wrong passphrase (or the first lines of the file are damaged)")
        }
        DecryptError::NoMatchingKeys => {
            Failure::other("an age file without a passphrase, so not a backup made by `p2pctl ca backup`")
        }
        _ => Failure::other("the backup is damaged or cut short; use another copy"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passphrase(text: &str) -> Passphrase {
        Passphrase::new(text).expect("long enough")
    }

    #[test]
    fn what_was_sealed_opens_with_its_passphrase_only() {
        let right = passphrase("correct horse battery");
        let text = seal_with(b"key", &right, 4).expect("sealed");
        assert!(text.starts_with("-----BEGIN AGE ENCRYPTED FILE-----"));
        assert_eq!(open(text.as_bytes(), &right).expect("opens"), b"key");
        let wrong = open(text.as_bytes(), &passphrase("wrong horse battery")).expect_err("refused");
        assert!(wrong.message.starts_with("wrong passphrase"), "{wrong:?}");
        assert_eq!(wrong.exit.number(), 4);
    }

    #[test]
    fn a_backup_with_a_byte_order_mark_in_its_passphrase_opens_without_it() {
        for text in ["correct horse battery", "eleven char"] {
            let sealed = seal_with(b"key", &passphrase(&format!("\u{feff}{text}")), 4).expect("sealed");
            assert_eq!(open(sealed.as_bytes(), &Passphrase::existing(text).unwrap()).unwrap(), b"key");
        }
    }

    #[test]
    fn each_decryption_failure_has_its_reason() {
        let right = passphrase("correct horse battery");
        let text = seal_with(&[7; 300], &right, 4).expect("sealed");
        let lines: Vec<&str> = text.lines().collect();
        let cut = lines[..lines.len() - 3].join("\n");
        let mut flipped = text.clone().into_bytes();
        let at = flipped.len() - 100;
        flipped[at] = if flipped[at] == b'A' { b'B' } else { b'A' };
        let key = age::pq::Identity::generate().to_public();
        let by_key = age::encrypt_and_armor(&key, b"x").expect("sealed");
        let costly = text_with_work_factor_63();
        for (bytes, says) in [
            (&b""[..], "not an age file"),
            (b"-----BEGIN CERTIFICATE-----\n", "not an age file"),
            (cut.as_bytes(), "damaged or cut short"),
            (&flipped, "damaged or cut short"),
            (&text.as_bytes()[..60], "damaged or cut short"),
            (by_key.as_bytes(), "without a passphrase"),
            (costly.as_bytes(), "damaged or cut short"),
        ] {
            let failure = open(bytes, &right).expect_err("refused");
            assert!(failure.message.contains(says), "{says}: {}", failure.message);
        }
    }

    /// A header with a cost that no computer could ever pay.
    fn text_with_work_factor_63() -> String {
        "age-encryption.org/v1\n-> scrypt AAAAAAAAAAAAAAAAAAAAAA 63\n\
         AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA\n\
         --- AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA\n0123456789abcdef0123456789abcdef"
            .to_owned()
    }
}
