//! An error response of an S3 server. `object_store` keeps the status and body in a private type, so they are read here,
//! before it gets the response.

use std::fmt;

use http::StatusCode;
use http::header::LOCATION;
use http::response::Parts;
use object_store::client::{HttpError, HttpErrorKind};

use crate::storage::failure::{CHECK_PROXY, FULL};

const SET_REGION: &str = "set AWS_REGION to the bucket's region";

#[derive(Debug)]
pub struct Refused {
    status: StatusCode,
    /// S3's error code, or empty if the body has none.
    code: String,
    /// Leaves out the rest of an error document, which can repeat the request's session token.
    pub summary: String,
    wrong_region: bool,
}

impl Refused {
    pub fn new(head: &Parts, body: &[u8]) -> Self {
        let body = String::from_utf8_lossy(body);
        let code = element(&body, "Code").unwrap_or_default();
        let summary = match code {
            "" => body.to_string(),
            code => format!("{code}: {}", element(&body, "Message").unwrap_or_default()),
        };
        // That is how Amazon answers for a bucket of another region.
        let wrong_region = head.status.is_redirection() && !head.headers.contains_key(LOCATION);
        Self { status: head.status, code: code.to_owned(), summary, wrong_region }
    }

    /// Whether a 404 is about the bucket instead of a file in it.
    pub fn lacks_bucket(&self) -> bool {
        self.code == "NoSuchBucket"
    }

    /// The kind says whether to retry. Amazon answers a stalled upload with 400 and the code `RequestTimeout`.
    pub fn into_error(self) -> HttpError {
        let is_transient = match self.status.as_u16() {
            501 | 507 => false,
            408 | 429 | 500..=599 => true,
            _ => self.code == "RequestTimeout",
        };
        HttpError::new(if is_transient { HttpErrorKind::Request } else { HttpErrorKind::Unknown }, self)
    }

    pub fn remedy(&self) -> Option<&'static str> {
        Some(match (self.status, self.code.as_str()) {
            _ if self.lacks_bucket() => "create the bucket, or check its name and the endpoint",
            (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch" | "ExpiredToken" | "InvalidToken") => {
                "check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN"
            }
            (_, "RequestTimeTooSkewed") => "correct this machine's clock",
            (_, "InvalidObjectState") => {
                "the object is archived; restore the backup's objects from their storage class, such as Glacier, and keep \
                 lifecycle rules from archiving them"
            }
            (_, "SlowDown") | (StatusCode::TOO_MANY_REQUESTS, _) => "the server is busy; try again later",
            (StatusCode::INSUFFICIENT_STORAGE, _) => FULL,
            // Each server has its own codes for this, such as `XMinioStorageFull`.
            (_, code) if code.contains("Quota") || code.contains("Full") => FULL,
            (_, "MissingContentMD5") => {
                "set AWS_CHECKSUM_ALGORITHM=sha256, which buckets with Object Lock need"
            }
            // Amazon has no code of its own for a missing checksum.
            (_, "InvalidRequest") => {
                "if the bucket has Object Lock, set AWS_CHECKSUM_ALGORITHM=sha256; otherwise look up this error in the \
                 server's documentation"
            }
            (StatusCode::PROXY_AUTHENTICATION_REQUIRED, _) => CHECK_PROXY,
            (StatusCode::FORBIDDEN, _) => {
                "allow these credentials to list, get, put and delete objects there"
            }
            (_, "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException") => SET_REGION,
            (_, "InvalidRegion" | "InvalidRegionName") => SET_REGION,
            _ if self.wrong_region => SET_REGION,
            (_, "") => return None,
            _ => "the server refused the request; look up this error code in its documentation",
        })
    }
}

fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.code.is_empty() {
            write!(f, "Server returned non-2xx status code: {}: ", self.status)?;
        }
        f.write_str(&self.summary)
    }
}

impl std::error::Error for Refused {}
