//! Why a server's certificate was refused, for callers that give advice on it.

use std::error::Error;
use std::io;

use rustls::CertificateError;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BadCertificate {
    /// No trusted CA has issued it.
    UnknownIssuer,
    /// It cannot be a server's, usually because it is a CA's.
    Unusable,
    /// It is for another host, is not valid yet, and so on. The error says which.
    Other,
    /// It has expired, by this machine's clock.
    Expired,
}

impl BadCertificate {
    /// Searches `error` and its causes.
    pub fn find(error: &(dyn Error + 'static)) -> Option<Self> {
        if let Some(rustls::Error::InvalidCertificate(why)) = error.downcast_ref() {
            return Some(match why {
                CertificateError::UnknownIssuer => Self::UnknownIssuer,
                CertificateError::Other(_) => Self::Unusable,
                CertificateError::Expired | CertificateError::ExpiredContext { .. } => Self::Expired,
                _ => Self::Other,
            });
        }
        // `io::Error::source` skips the wrapped error.
        match error.downcast_ref::<io::Error>() {
            Some(wrapper) => Self::find(wrapper.get_ref()?),
            None => Self::find(error.source()?),
        }
    }
}
