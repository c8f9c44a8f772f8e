//! Adapts X25519, SHA-256 and both AEADs from aws-lc-rs to snow.
//!
//! Private keys are wiped on drop. snow keeps the chaining key, Diffie-Hellman results and PSK in private arrays that
//! it does not wipe, so the PSK is overwritten and handshake state is dropped as early as possible.

use aws_lc_rs::aead::{AES_256_GCM, Aad, Algorithm, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::{agreement, digest};
use snow::Error;
use snow::params::{CipherChoice, DHChoice, HashChoice};
use snow::resolvers::CryptoResolver;
use snow::types::{Cipher, Dh, Hash, Random};
use zeroize::{Zeroize, Zeroizing};

use crate::header::TAG_LEN;

/// The algorithms for one Noise handshake outside the tunnel. `seed` must be random; it becomes the ephemeral key.
#[doc(hidden)]
#[must_use]
pub fn noise_resolver(seed: Zeroizing<[u8; 32]>) -> snow::resolvers::BoxedCryptoResolver {
    Box::new(Primitives(seed))
}

/// A snow resolver. Its only randomness is the given ephemeral key seed.
pub(crate) struct Primitives(pub(crate) Zeroizing<[u8; 32]>);

impl CryptoResolver for Primitives {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        Some(Box::new(FixedSeed(self.0.clone())))
    }

    fn resolve_dh(&self, choice: &DHChoice) -> Option<Box<dyn Dh>> {
        matches!(choice, DHChoice::Curve25519).then(|| Box::new(X25519::default()) as Box<dyn Dh>)
    }

    fn resolve_hash(&self, choice: &HashChoice) -> Option<Box<dyn Hash>> {
        matches!(choice, HashChoice::SHA256).then(|| Box::new(Sha256(digest::Context::new(&digest::SHA256))) as _)
    }

    fn resolve_cipher(&self, choice: &CipherChoice) -> Option<Box<dyn Cipher>> {
        let (algorithm, name) = match choice {
            CipherChoice::AESGCM => (&AES_256_GCM, "AESGCM"),
            CipherChoice::ChaChaPoly => (&CHACHA20_POLY1305, "ChaChaPoly"),
        };
        Some(Box::new(Aead { algorithm, name, key: None }))
    }
}

struct FixedSeed(Zeroizing<[u8; 32]>);

impl Random for FixedSeed {
    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), Error> {
        let bytes = self.0.get(..out.len()).ok_or(Error::Rng)?;
        out.copy_from_slice(bytes);
        Ok(())
    }
}

#[derive(Default)]
struct X25519 {
    private: Zeroizing<[u8; 32]>,
    public: [u8; 32],
}

impl X25519 {
    fn key(&self) -> Option<agreement::PrivateKey> {
        agreement::PrivateKey::from_private_key(&agreement::X25519, &*self.private).ok()
    }
}

impl Dh for X25519 {
    fn name(&self) -> &'static str {
        "25519"
    }

    fn pub_len(&self) -> usize {
        32
    }

    fn priv_len(&self) -> usize {
        32
    }

    fn set(&mut self, private: &[u8]) {
        self.private.iter_mut().zip(private).for_each(|(to, from)| *to = *from);
        let public = self.key().and_then(|key| key.compute_public_key().ok());
        self.public = public.and_then(|public| public.as_ref().try_into().ok()).unwrap_or_default();
    }

    fn generate(&mut self, random: &mut dyn Random) -> Result<(), Error> {
        let mut private = Zeroizing::new([0; 32]);
        random.try_fill_bytes(&mut *private)?;
        self.set(&*private);
        Ok(())
    }

    fn pubkey(&self) -> &[u8] {
        &self.public
    }

    fn privkey(&self) -> &[u8] {
        &*self.private
    }

    fn dh(&self, public: &[u8], out: &mut [u8]) -> Result<(), Error> {
        let public = public.get(..32).ok_or(Error::Dh)?;
        let peer = agreement::UnparsedPublicKey::new(&agreement::X25519, public);
        agreement::agree(&self.key().ok_or(Error::Dh)?, peer, Error::Dh, |shared| {
            out.get_mut(..shared.len()).ok_or(Error::Dh)?.copy_from_slice(shared);
            Ok(())
        })
    }
}

struct Sha256(digest::Context);

impl Hash for Sha256 {
    fn name(&self) -> &'static str {
        "SHA256"
    }

    fn block_len(&self) -> usize {
        64
    }

    fn hash_len(&self) -> usize {
        32
    }

    fn reset(&mut self) {
        self.0 = digest::Context::new(&digest::SHA256);
    }

    fn input(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    fn result(&mut self, out: &mut [u8]) {
        let context = std::mem::replace(&mut self.0, digest::Context::new(&digest::SHA256));
        out.iter_mut().zip(context.finish().as_ref()).for_each(|(to, from)| *to = *from);
    }
}

struct Aead {
    algorithm: &'static Algorithm,
    name: &'static str,
    key: Option<LessSafeKey>,
}

impl Aead {
    /// Noise writes a number big-endian for AES-GCM and little-endian for ChaCha20-Poly1305 (revision 34, section 12).
    fn nonce(&self, number: u64) -> Nonce {
        let mut nonce = [0; 12];
        let bytes = if self.algorithm == &AES_256_GCM { number.to_be_bytes() } else { number.to_le_bytes() };
        nonce.iter_mut().skip(4).zip(bytes).for_each(|(to, from)| *to = from);
        Nonce::assume_unique_for_key(nonce)
    }

    fn seal(&self, number: u64, authentic: &[u8], plaintext: &[u8], out: &mut [u8]) -> Option<usize> {
        let (body, rest) = out.split_at_mut_checked(plaintext.len())?;
        body.copy_from_slice(plaintext);
        let key = self.key.as_ref()?;
        let tag = key.seal_in_place_separate_tag(self.nonce(number), Aad::from(authentic), body).ok()?;
        rest.get_mut(..TAG_LEN)?.copy_from_slice(tag.as_ref());
        Some(plaintext.len() + TAG_LEN)
    }
}

impl Cipher for Aead {
    fn name(&self) -> &'static str {
        self.name
    }

    fn set(&mut self, key: &[u8; 32]) {
        self.key = UnboundKey::new(self.algorithm, key).ok().map(LessSafeKey::new);
    }

    /// Writes nothing on failure, so the peer rejects the message for its length.
    fn encrypt(&self, number: u64, authentic: &[u8], plaintext: &[u8], out: &mut [u8]) -> usize {
        self.seal(number, authentic, plaintext, out).unwrap_or_else(|| {
            out.zeroize();
            0
        })
    }

    fn decrypt(&self, number: u64, authentic: &[u8], sealed: &[u8], out: &mut [u8]) -> Result<usize, Error> {
        let (body, tag) = sealed.split_last_chunk::<TAG_LEN>().ok_or(Error::Decrypt)?;
        let (key, out) = self.key.as_ref().zip(out.get_mut(..body.len())).ok_or(Error::Decrypt)?;
        key.open_separate_gather(self.nonce(number), Aad::from(authentic), body, tag, out)
            .map_err(|_| Error::Decrypt)?;
        Ok(body.len())
    }
}
