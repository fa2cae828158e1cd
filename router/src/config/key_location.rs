//! Where a JWT issuer's keys are.

use std::path::PathBuf;

use http::Uri;

use super::JwtConfig;

#[derive(Clone, PartialEq, Eq)]
pub enum Location {
    Url(Uri),
    JwksFile(PathBuf),
    SecretFile(PathBuf),
}

impl Location {
    /// # Errors
    /// What is wrong with the settings.
    pub fn of(config: &JwtConfig) -> Result<Self, &'static str> {
        match (config.jwks.as_str(), config.secret_file.as_os_str().is_empty()) {
            ("", false) => Ok(Self::SecretFile(config.secret_file.clone())),
            ("", true) | (_, false) => Err("set exactly one of jwks and secret-file"),
            (text, true) if text.contains('{') => Err("must be a file or a URL, not the keys themselves"),
            (path, true) if !path.contains("://") => Ok(Self::JwksFile(path.into())),
            (url, true) => {
                let uri = url.parse::<Uri>().ok().filter(|uri| match uri.scheme_str() {
                    Some("http") => matches!(uri.host(), Some("localhost" | "127.0.0.1" | "[::1]")),
                    scheme => scheme == Some("https"),
                });
                uri.map(Self::Url).ok_or("must be a file, an https:// URL, or an http:// URL on loopback")
            }
        }
    }
}
