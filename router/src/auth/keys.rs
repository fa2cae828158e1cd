//! Keys that verify JWT signatures (RFC 7517, RFC 7518). A key determines its algorithm; a token cannot choose another.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::{hmac, signature};
use serde_json::Value;

const SECRET_BYTES_MIN: usize = 32;
/// Bounds the work for a token without `kid`, which is tried with every key.
const KEYS_MAX: usize = 100;

#[derive(PartialEq, Eq)]
pub struct Key {
    id: Option<String>,
    material: Material,
}

#[derive(PartialEq, Eq)]
enum Material {
    Secret(Vec<u8>),
    Rsa {
        n: Vec<u8>,
        e: Vec<u8>,
    },
    /// An uncompressed point.
    P256(Vec<u8>),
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
        Ok(Self { id: None, material: Material::Secret(secret.to_vec()) })
    }

    /// The RS256 and ES256 signing keys of a JWK set. Other keys are skipped.
    pub fn from_jwks(json: &[u8]) -> Result<Vec<Self>, String> {
        let set: Value =
            serde_json::from_slice(json).map_err(|error| format!("the key set is not JSON: {error}"))?;
        let keys = set.get("keys").and_then(Value::as_array).ok_or("the key set has no \"keys\" array")?;
        let keys: Vec<_> = keys.iter().filter_map(Self::from_jwk).collect();
        match keys.len() {
            1..=KEYS_MAX => Ok(keys),
            count => {
                Err(format!("the key set has {count} RS256 or ES256 signing keys; it needs 1 to {KEYS_MAX}"))
            }
        }
    }

    fn from_jwk(jwk: &Value) -> Option<Self> {
        let text = |name: &str| jwk.get(name).and_then(Value::as_str);
        let bytes = |name: &str| URL_SAFE_NO_PAD.decode(text(name)?.trim_end_matches('=')).ok();
        let integer = |name: &str| Some(bytes(name)?.into_iter().skip_while(|&byte| byte == 0).collect());
        let material = match (text("kty")?, text("crv")) {
            ("RSA", _) => Material::Rsa { n: integer("n")?, e: integer("e")? },
            ("EC", Some("P-256")) => Material::P256([vec![4], bytes("x")?, bytes("y")?].concat()),
            _ => return None,
        };
        let key = Self { id: text("kid").map(str::to_owned), material };
        let signs = text("use").is_none_or(|usage| usage == "sig")
            && text("alg").is_none_or(|alg| alg == key.algorithm());
        signs.then_some(key)
    }

    pub fn algorithm(&self) -> &'static str {
        match self.material {
            Material::Secret(_) => "HS256",
            Material::Rsa { .. } => "RS256",
            Material::P256(_) => "ES256",
        }
    }

    /// Whether a token with this `kid` may have been signed with it.
    pub fn matches(&self, kid: Option<&str>) -> bool {
        self.id.as_deref().zip(kid).is_none_or(|(own, kid)| own == kid)
    }

    pub fn verifies(&self, message: &[u8], tag: &[u8]) -> bool {
        let verified = match &self.material {
            Material::Secret(secret) => {
                hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, secret), message, tag)
            }
            Material::Rsa { n, e } => signature::RsaPublicKeyComponents { n, e }.verify(
                &signature::RSA_PKCS1_2048_8192_SHA256,
                message,
                tag,
            ),
            Material::P256(point) => {
                signature::UnparsedPublicKey::new(&signature::ECDSA_P256_SHA256_FIXED, point)
                    .verify(message, tag)
            }
        };
        verified.is_ok()
    }
}
