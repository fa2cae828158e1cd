//! Keys that verify JWT signatures (RFC 7517, 7518 and 8037). A key determines its algorithm; a token cannot choose another.
//!
//! Signatures are verified with ring, which TLS already uses. The `jsonwebtoken` crate would need either a
//! second cryptography library, or a process-wide provider with the same verification code as here.

use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::{hmac, signature};
use serde_json::Value;

const SECRET_BYTES_MIN: usize = 32;
const RSA_BYTES: RangeInclusive<usize> = 256..=1024;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    Hs256,
    Rs256,
    Ps256,
    Es256,
    Es384,
    Ed25519,
}

impl Algorithm {
    /// Those with public keys, for messages.
    pub const PUBLIC_NAMES: &str = "RS256, PS256, ES256, ES384 or EdDSA with Ed25519";

    pub fn named(alg: &str) -> Option<Self> {
        Some(match alg {
            "HS256" => Self::Hs256,
            "RS256" => Self::Rs256,
            "PS256" => Self::Ps256,
            "ES256" => Self::Es256,
            "ES384" => Self::Es384,
            "EdDSA" | "Ed25519" => Self::Ed25519,
            _ => return None,
        })
    }
}

#[derive(PartialEq, Eq)]
pub struct Key {
    id: Option<String>,
    pub algorithm: Algorithm,
    /// The secret, the RSA modulus, or the point as ring encodes it.
    material: Vec<u8>,
    /// Only for RSA.
    exponent: Vec<u8>,
}

impl Key {
    /// An HS256 secret, without trailing whitespace.
    pub fn from_secret(file: &[u8]) -> Result<Self, String> {
        let secret = file.trim_ascii_end();
        if secret.len() < SECRET_BYTES_MIN {
            return Err(format!("the secret must have at least {SECRET_BYTES_MIN} bytes"));
        }
        // Whoever knows a public key could sign with it.
        if secret.trim_ascii_start().starts_with(b"-----BEGIN") {
            return Err("the file is PEM, not a shared secret; give public keys as `jwks`".to_owned());
        }
        Ok(Self { id: None, algorithm: Algorithm::Hs256, material: secret.to_vec(), exponent: Vec::new() })
    }

    /// The supported signing keys of a JWK set, which may be none.
    pub fn from_jwks(json: &[u8]) -> Result<Vec<Self>, String> {
        let set: Value =
            serde_json::from_slice(json).map_err(|error| format!("the key set is not JSON: {error}"))?;
        let keys = set.get("keys").and_then(Value::as_array).ok_or("the key set has no \"keys\" array")?;
        Ok(keys.iter().filter_map(Self::from_jwk).flatten().collect())
    }

    /// One key for each algorithm that the JWK allows. Only an RSA key without `alg` allows two.
    fn from_jwk(jwk: &Value) -> Option<Vec<Self>> {
        let text = |name: &str| jwk.get(name).and_then(Value::as_str);
        let bytes = |name: &str| URL_SAFE_NO_PAD.decode(text(name)?.trim_end_matches('=')).ok();
        let integer =
            |name: &str| Some(Vec::from_iter(bytes(name)?.into_iter().skip_while(|&byte| byte == 0)));
        let point = || Some([vec![4], bytes("x")?, bytes("y")?].concat());
        let (mut algorithms, material, exponent) = match (text("kty")?, text("crv")) {
            ("RSA", _) => (vec![Algorithm::Rs256, Algorithm::Ps256], integer("n")?, integer("e")?),
            ("EC", Some("P-256")) => (vec![Algorithm::Es256], point()?, Vec::new()),
            ("EC", Some("P-384")) => (vec![Algorithm::Es384], point()?, Vec::new()),
            ("OKP", Some("Ed25519")) => (vec![Algorithm::Ed25519], bytes("x")?, Vec::new()),
            _ => return None,
        };
        algorithms.retain(|&own| text("alg").is_none_or(|alg| Algorithm::named(alg) == Some(own)));
        let id = text("kid").map(str::to_owned);
        let key = |algorithm| Self {
            id: id.clone(),
            algorithm,
            material: material.clone(),
            exponent: exponent.clone(),
        };
        text("use").is_none_or(|usage| usage == "sig").then(|| algorithms.into_iter().map(key).collect())
    }

    /// Whether a token with this `kid` may have been signed with it.
    pub fn matches(&self, kid: Option<&str>) -> bool {
        self.id.as_deref().zip(kid).is_none_or(|(own, kid)| own == kid)
    }

    /// Such a key verifies nothing.
    pub fn has_unsupported_size(&self) -> bool {
        matches!(self.algorithm, Algorithm::Rs256 | Algorithm::Ps256)
            && !RSA_BYTES.contains(&self.material.len())
    }

    pub fn verifies(&self, message: &[u8], tag: &[u8]) -> bool {
        let rsa = signature::RsaPublicKeyComponents { n: &self.material, e: &self.exponent };
        let curve = |algorithm: &'static dyn signature::VerificationAlgorithm| {
            signature::UnparsedPublicKey::new(algorithm, &self.material).verify(message, tag)
        };
        let verified = match self.algorithm {
            Algorithm::Hs256 => {
                hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, &self.material), message, tag)
            }
            Algorithm::Rs256 => rsa.verify(&signature::RSA_PKCS1_2048_8192_SHA256, message, tag),
            Algorithm::Ps256 => rsa.verify(&signature::RSA_PSS_2048_8192_SHA256, message, tag),
            Algorithm::Es256 => curve(&signature::ECDSA_P256_SHA256_FIXED),
            Algorithm::Es384 => curve(&signature::ECDSA_P384_SHA384_FIXED),
            Algorithm::Ed25519 => curve(&signature::ED25519),
        };
        verified.is_ok()
    }
}
